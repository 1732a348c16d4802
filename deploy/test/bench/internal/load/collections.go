package load

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"strconv"

	"understudy.example/deploy/test/bench/internal/call"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/understudy"
)

// Operations on Redis collections. Each command counts as one.
const (
	Queue     = "queue"      // alternately pushes to and pops from one list with a backlog of 100
	LongQueue = "long-queue" // the same with a backlog of 200,000
	Hash      = "hash"       // alternately sets a field of one of [Options.Keys] small hashes, and reads all of another
	SortedSet = "sorted-set" // gives a random one of 200,000 members a random score
)

// Operations that set a new Redis key each time.
const (
	Insert      = "insert"
	CacheInsert = "cache-insert" // in the database that [DeclareCache] makes evict
)

// insertDatabases has the database of each of these operations.
var insertDatabases = map[string]int{CacheInsert: 1, Insert: 2}

// RedisOps lists the operations that only Redis clients can perform.
var RedisOps = []string{Limit, Queue, LongQueue, Hash, SortedSet, Insert, CacheInsert}

const (
	hashFields = 5
	fillBatch  = 100
)

// initialLengths has the number of elements with which an operation's collection starts.
var initialLengths = map[string]int{Queue: 100, LongQueue: 200_000, SortedSet: 200_000}

// fillCollection prepares the collection of op, if it has one.
func fillCollection(ctx context.Context, c call.Caller, op string, valueSize int) error {
	for first := 0; first < initialLengths[op]; first += fillBatch {
		args := []string{"LPUSH", op}
		if op == SortedSet {
			args[0] = "ZADD"
		}
		for i := first; i < first+fillBatch; i++ {
			if op == SortedSet {
				args = append(args, strconv.Itoa(i), key(i))
			} else {
				args = append(args, string(make([]byte, valueSize)))
			}
		}

		if res := c.Call(ctx, redisWrite(args...)); !res.Success() {
			return fmt.Errorf("prepare %s: %s", op, res.Detail)
		}
	}
	return nil
}

func redisWrite(args ...string) call.Request {
	return call.Request{Method: http.MethodPost, Command: args}
}

// collectionRequest returns the worker's next request. name is a random key.
func (w *worker) collectionRequest(name string) call.Request {
	w.hasWritten = !w.hasWritten
	switch members := initialLengths[SortedSet]; {
	case w.op == SortedSet: // w.random repeats in each round, and an unchanged score would be no write.
		return redisWrite("ZADD", w.op, strconv.Itoa(rand.IntN(members)), key(w.random.IntN(members)))
	case w.op == Hash && w.hasWritten:
		return redisWrite("HSET", w.op+"/"+name, strconv.Itoa(w.random.IntN(hashFields)), string(w.value))
	case w.op == Hash:
		return call.Request{Method: http.MethodGet, Command: []string{"HGETALL", w.op + "/" + name}}
	case w.hasWritten:
		return redisWrite("LPUSH", w.op, string(w.value))
	}
	return redisWrite("BRPOP", w.op, "1")
}

// DeclareCache declares the cache of [CacheInsert]. It is so small that the warm-up fills it.
func DeclareCache(ctx context.Context, o understudy.Options) error {
	const limit = 256 << 10

	c, err := understudy.Open(o)
	if err != nil {
		return err
	}
	defer c.Close()

	key := redisformat.CacheKey(insertDatabases[CacheInsert])
	if _, err := c.Put(collection.WithRawAccess(ctx), key, []byte(strconv.Itoa(limit))); err != nil {
		return fmt.Errorf("declare a cache: %w", err)
	}
	return nil
}

func (w *worker) insertRequest() call.Request {
	if !w.hasSelected {
		w.hasSelected = true
		return call.Request{Method: http.MethodGet, Command: []string{"SELECT", strconv.Itoa(insertDatabases[w.op])}}
	}
	return redisWrite("SET", strconv.FormatUint(rand.Uint64(), 36), string(w.value))
}
