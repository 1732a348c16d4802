// Package tracking tells Redis clients when the keys in their own caches have changed. See
// https://redis.io/docs/latest/develop/reference/client-side-caching/.
//
// Redis sees every write, but a proxy does not, so it watches the databases in which keys are cached. A superfluous
// invalidation costs the client one read, whereas a missing one leaves its cache stale permanently. Every doubt
// therefore causes an invalidation:
//
//   - A key enters the [Table] before it is read, under a watch that has started earlier. It leaves with an invalidation,
//     unless its client has stopped caching.
//   - A watch that fails, or cannot be proven current, invalidates all its keys (watch.go).
//   - An invalidation that has overtaken the reply to its read is repeated ([Table.Confirm]).
//
// The package may import only pkg.
package tracking

import (
	"context"
	"iter"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/rs/zerolog"
	"github.com/tidwall/btree"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/sys/logs"
)

// EntryBytes is the memory that is charged for a tracked key in addition to its length, once for each client.
const EntryBytes = 160

// Client is a connection that caches keys. It must not be modified.
type Client struct {
	ID int64 // unique among the clients that have keys in the table
	// Notify invalidates keys, by their names within their databases. It must neither block nor use the table.
	Notify func(names []string)
}

// Invalidate invalidates keys for c, whether or not they are tracked.
func (c *Client) Invalidate(keys iter.Seq[string]) {
	var entries []entry
	for key := range keys {
		entries = append(entries, entry{key, c})
	}
	notify(entries)
}

func (c *Client) owns(e entry) bool { return e.client == c }

// entry records that a client may have cached a key.
type entry struct {
	key    string // as stored
	client *Client
}

func (e entry) bytes() int64 { return int64(EntryBytes + len(e.key)) }

// firstClient sorts before all clients, whose IDs are positive.
var firstClient = new(Client)

func lessByKey(a, b entry) bool {
	return a.key < b.key || (a.key == b.key && a.client.ID < b.client.ID)
}

func lessByClient(a, b entry) bool {
	return a.client.ID < b.client.ID || (a.client.ID == b.client.ID && a.key < b.key)
}

// Table records which clients may have cached which keys. It is safe for concurrent use.
type Table struct {
	service  kv.Service
	maxBytes int64
	log      zerolog.Logger
	running  sync.WaitGroup // counts the watches

	mu    sync.Mutex   // guards the fields below
	bytes atomic.Int64 // may be read without mu
	// Both trees have all entries. Unlike maps, they release their memory as they shrink.
	byKey, byClient *btree.BTreeG[entry]
	watches         map[span]context.CancelFunc
}

// NewTable returns a table that invalidates arbitrary keys rather than exceed maxBytes. The caller must call [Table.Close].
func NewTable(service kv.Service, maxBytes int64, log zerolog.Logger) *Table {
	options := btree.Options{NoLocks: true}
	return &Table{
		service:  service,
		maxBytes: maxBytes,
		log:      log,
		byKey:    btree.NewBTreeGOptions(lessByKey, options),
		byClient: btree.NewBTreeGOptions(lessByClient, options),
		watches:  map[span]context.CancelFunc{},
	}
}

// Close stops the watches, and waits for them. [Table.Track] must not be called any longer.
func (t *Table) Close() {
	t.mu.Lock()
	for _, stop := range t.watches {
		stop()
	}
	t.mu.Unlock()

	t.running.Wait()
}

// Bytes returns the memory that the tracked keys use. If it is 0, all invalidations so far have been sent.
func (t *Table) Bytes() int64 { return t.bytes.Load() }

// Track records that c is about to read keys of a map. It needs the cluster only to start a watch, which is charged to the
// caller in ctx. The client may read the keys even after an error, because [Table.Confirm] then invalidates them.
func (t *Table) Track(ctx context.Context, id kv.MapID, c *Client, keys iter.Seq[string]) error {
	for key := range keys {
		e := entry{key, c}
		if t.addIfWatched(e) {
			continue
		}

		w, err := newWatch(ctx, t.service, id, spanOf(key))
		if err != nil {
			return err
		}
		t.addWithWatch(ctx, e, w)
	}
	return nil
}

func (t *Table) addIfWatched(e entry) (isWatched bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.watches[spanOf(e.key)] == nil {
		return false
	}

	t.addLocked(e)
	return true
}

// addWithWatch adds e, and starts w unless another client has started a watch on its span in the meantime.
func (t *Table) addWithWatch(ctx context.Context, e entry, w *watch) {
	t.mu.Lock()
	defer t.mu.Unlock()

	if t.watches[w.span] == nil {
		ctx, t.watches[w.span] = context.WithCancel(context.WithoutCancel(ctx))
		t.running.Go(func() { t.follow(ctx, w) })
	}
	t.addLocked(e)
}

func (t *Table) addLocked(e entry) {
	if _, exists := t.byKey.Get(e); exists {
		return
	}

	e.key = strings.Clone(e.key) // It may be part of a large command.
	t.byKey.Set(e)
	t.byClient.Set(e)
	t.bytes.Add(e.bytes())

	for t.Bytes() > t.maxBytes {
		victim, _ := t.byKey.GetAt(rand.IntN(t.byKey.Len()))
		t.invalidateLocked([]entry{victim})
	}
}

// follow runs a watch until it fails or is no longer needed, and then invalidates the keys that it has covered.
func (t *Table) follow(ctx context.Context, w *watch) {
	err := w.run(ctx, t.Invalidate, func() bool { return t.hasKeysIn(w.span) })
	if err != nil && ctx.Err() == nil {
		t.log.Warn().Func(logs.Sampled()).Err(err).Msg("invalidating the caches of Redis clients: failed to watch their keys")
	}

	t.mu.Lock()
	t.watches[w.span]()
	delete(t.watches, w.span)
	t.mu.Unlock()

	// Any key that is added from now on has a new watch.
	t.drain(t.byKey, entry{w.span.start, firstClient}, w.span.contains, t.invalidateLocked)
}

func (t *Table) hasKeysIn(s span) (found bool) {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.byKey.Ascend(entry{s.start, firstClient}, func(first entry) bool {
		found = s.contains(first)
		return false
	})
	return found
}

// Confirm must be called once the reply to c's read of keys has been sent, and before c tracks further keys. It repeats the
// invalidations that may have overtaken the reply, because clients ignore those for keys that they have not cached yet.
func (t *Table) Confirm(c *Client, keys iter.Seq[string]) {
	t.mu.Lock()
	defer t.mu.Unlock()

	var overtaken []entry
	for key := range keys {
		if _, isTracked := t.byKey.Get(entry{key, c}); !isTracked {
			overtaken = append(overtaken, entry{key, c})
		}
	}
	notify(overtaken)
}

// Invalidate invalidates keys for all clients that have cached them.
func (t *Table) Invalidate(keys iter.Seq[string]) {
	for key := range keys {
		t.drain(t.byKey, entry{key, firstClient}, func(e entry) bool { return e.key == key }, t.invalidateLocked)
	}
}

// InvalidateAll invalidates all keys of all clients.
func (t *Table) InvalidateAll() {
	t.drain(t.byKey, entry{"", firstClient}, func(entry) bool { return true }, t.invalidateLocked)
}

// InvalidateClient invalidates all keys of c.
func (t *Table) InvalidateClient(c *Client) {
	t.drain(t.byClient, entry{"", c}, c.owns, t.invalidateLocked)
}

// Forget removes all keys of c without invalidating them.
func (t *Table) Forget(c *Client) { t.drain(t.byClient, entry{"", c}, c.owns, t.removeLocked) }

// drain passes the tree's entries from first on to removeLocked, for as long as they match. It releases the lock after each
// batch, because all of the proxy's writes wait for it.
func (t *Table) drain(tree *btree.BTreeG[entry], first entry, matches func(entry) bool, removeLocked func([]entry)) {
	const batchSize = 1000

	for {
		var batch []entry
		t.mu.Lock()
		tree.Ascend(first, func(e entry) bool {
			if !matches(e) {
				return false
			}
			batch = append(batch, e)
			return len(batch) < batchSize
		})
		removeLocked(batch)
		t.mu.Unlock()

		if len(batch) < batchSize {
			return
		}
		first = batch[batchSize-1]
	}
}

func (t *Table) invalidateLocked(entries []entry) {
	notify(entries) // This comes first for the sake of [Table.Bytes].
	t.removeLocked(entries)
}

func (t *Table) removeLocked(entries []entry) {
	for _, e := range entries {
		t.byKey.Delete(e)
		t.byClient.Delete(e)
		t.bytes.Add(-e.bytes())
	}
}

// notify calls each client once, because that may take a system call.
func notify(entries []entry) {
	names := map[*Client][]string{}
	for _, e := range entries {
		name := strings.TrimPrefix(e.key, redisformat.FolderOf(e.key).KeyPrefix())
		names[e.client] = append(names[e.client], name)
	}

	for c := range names {
		c.Notify(names[c])
	}
}
