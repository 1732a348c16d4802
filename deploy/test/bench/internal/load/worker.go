package load

import (
	"context"
	"errors"
	"math/rand/v2"
	"net/http"
	"strconv"
	"time"

	"understudy.example/deploy/test/bench/internal/call"
	"understudy.example/deploy/test/bench/internal/histogram"
)

// worker is a single client, running in its own goroutine.
type worker struct {
	hasWritten  bool // its last request added to a collection
	hasSelected bool // it has chosen its Redis database

	caller      call.Caller
	op          string
	keys        int
	value       []byte
	random      *rand.Rand
	from, until time.Time

	latencies histogram.Histogram
	errors    int
	lastErr   error
}

// run sends requests until w.until. Requests started before w.from are not counted.
func (w *worker) run(ctx context.Context) {
	defer w.caller.Close()
	for ctx.Err() == nil {
		start := time.Now()
		if start.After(w.until) {
			return
		}
		_, err := w.sendOne(ctx)
		switch {
		case start.Before(w.from):
		case err != nil:
			w.errors++
		default:
			w.latencies.Record(time.Since(start))
		}
		if err != nil {
			w.lastErr = err
			select {
			case <-ctx.Done():
			case <-time.After(errorBackoff):
			}
		}
	}
}

// sendOne sends one request and returns the responding node.
func (w *worker) sendOne(ctx context.Context) (node string, err error) {
	req := call.Request{Method: http.MethodGet, Key: key(w.random.IntN(w.keys))}
	switch w.op {
	case Write:
		req.Method, req.Body = http.MethodPut, w.value
	case KeyWrite:
		req.Method, req.Body, req.ID = http.MethodPut, w.value, strconv.FormatUint(w.random.Uint64(), 36)
	case TTLWrite:
		req.Method, req.Body = http.MethodPut, w.value
		req.TTL = keyTTL
	case Touch:
		req.Method, req.TTL = http.MethodPost, keyTTL
	case Increment:
		req = call.Request{Method: http.MethodPost, Key: counterKey, Increment: true}
	case Queue, LongQueue, Hash, SortedSet:
		req = w.collectionRequest(req.Key)
	case Insert, CacheInsert:
		req = w.insertRequest()
	case Count, Limit:
		req = call.Request{Method: http.MethodPost, Key: w.op + "/" + req.Key, Increment: true, Limit: w.op == Limit}
	case StaleRead:
		req.Stale = true
	}
	res := w.caller.Call(ctx, req)
	if !res.Success() {
		return res.Node, errors.New(res.Detail)
	}
	return res.Node, nil
}
