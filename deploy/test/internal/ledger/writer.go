package ledger

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"
)

// writer cycles through three kinds of write: the next value of a compare-and-swap chain, a single write-once key, and
// an atomic pair of write-once keys.
type writer struct {
	ledger *Ledger
	number int
	prefix string
	step   int

	// chain is the latest chain value known to be applied, or 0 if none is, and etag is its ETag.
	chain int
	etag  string
	// pending is a chain value with an unknown outcome, or 0 if there is none.
	pending int

	entries    []entry
	addsKeys   bool      // the current cycle writes write-once keys
	nextKeysAt time.Time // see [Options.KeyInterval]
}

// entry is a write to write-once keys.
type entry struct {
	n       int
	keys    []string
	outcome outcome
	etag    string // "" until returned or observed
}

// outcome is the known state of an entry.
type outcome uint8

const (
	unknown outcome = iota
	applied         // acknowledged or observed
	absent          // missing at a Check; must never appear
)

func (w *writer) run(ctx context.Context) {
	for ctx.Err() == nil {
		w.step++
		phase := w.step % 3
		if phase == 1 {
			w.addsKeys = !time.Now().Before(w.nextKeysAt)
		}

		switch {
		case phase == 1 || !w.addsKeys:
			w.extendChain(ctx)
		case phase == 2:
			w.writePair(ctx)
		default:
			w.writeSingle(ctx)
			w.nextKeysAt = time.Now().Add(w.ledger.opts.KeyInterval)
		}
		if phase == 2 {
			w.readPeerChain(ctx)
		}

		if w.ledger.opts.Interval > 0 {
			select {
			case <-ctx.Done():
			case <-time.After(w.ledger.opts.Interval):
			}
		}
	}
}

func path(key string) string { return "/v1/kv/" + url.PathEscape(key) }

// readPeerChain reads the next writer's chain. The result is checked only through the history.
func (w *writer) readPeerChain(ctx context.Context) {
	next := w.ledger.writers[(w.number+1)%len(w.ledger.writers)]
	w.ledger.retry(ctx, request{method: http.MethodGet, path: path(next.chainKey()), ops: read(next.chainKey())})
}

func (w *writer) chainKey() string { return w.prefix + "chain" }

// writeSingle writes one key that is never written again.
func (w *writer) writeSingle(ctx context.Context) {
	key := fmt.Sprintf("%sonce/%d", w.prefix, w.step)
	resp := w.ledger.retry(ctx, request{
		method: http.MethodPut, path: path(key), body: w.ledger.value(w.step), ops: put(w.step, key),
	})
	w.record(resp, entry{n: w.step, keys: []string{key}, etag: resp.etag})
}

// writePair writes two keys atomically.
func (w *writer) writePair(ctx context.Context) {
	a, b := fmt.Sprintf("%spair/%d/a", w.prefix, w.step), fmt.Sprintf("%spair/%d/b", w.prefix, w.step)
	v := w.ledger.value(w.step)
	got := w.ledger.retry(ctx, request{
		method: http.MethodPatch, path: "/v1/state", header: map[string]string{"Prefer": "return=minimal"},
		body: fmt.Sprintf("{%q:%q,%q:%q}", a, v, b, v), ops: put(w.step, a, b),
	})
	w.record(got, entry{n: w.step, keys: []string{a, b}})
}

func (w *writer) record(resp response, e entry) {
	switch resp.verdict {
	case done:
		e.outcome = applied
	case indeterminate:
		e.etag = ""
	case rejected, failed, unexpected:
		return // not written; its keys are never reused
	}
	w.entries = append(w.entries, e)
}

// extendChain writes the next chain value, conditional on the previous one.
func (w *writer) extendChain(ctx context.Context) {
	if w.pending != 0 && !w.resolve(ctx) {
		return
	}
	n := w.chain + 1
	switch resp := w.swapChain(ctx, n); resp.verdict {
	case done:
		w.chain, w.etag = n, resp.etag
	case indeterminate:
		w.pending = n
		w.resolve(ctx)
	case failed:
		w.ledger.addViolation("%s: the condition for value %d (%s) failed, but the key has no other writer: %s",
			w.chainKey(), n, w.etag, resp.detail)
		w.reread(ctx)
	case rejected, unexpected:
	}
}

// swapChain writes the nth chain value if the latest known value is still current.
func (w *writer) swapChain(ctx context.Context, n int) response {
	header := map[string]string{"If-None-Match": "*"}
	if w.etag != "" {
		header = map[string]string{"If-Match": w.etag}
	}
	return w.ledger.retry(ctx, request{
		method: http.MethodPut, path: path(w.chainKey()), header: header,
		body: w.ledger.value(n), ops: swap(w.chainKey(), w.chain, n),
	})
}

// resolve determines whether the pending value was applied. If not, the write may still be in flight, but its
// precondition prevents it from being applied after another write.
func (w *writer) resolve(ctx context.Context) bool {
	for {
		n, etag, ok := w.readChain(ctx)
		switch {
		case !ok:
			return false
		case n == w.pending:
			w.chain, w.etag, w.pending = n, etag, 0
			return true
		case n != w.chain || etag != w.etag:
			w.ledger.addViolation("%s: value %d (%s) was acknowledged, and value %d (%s) is read",
				w.chainKey(), w.chain, w.etag, n, etag)
			w.chain, w.etag, w.pending = n, etag, 0
			return true
		}
		switch resp := w.swapChain(ctx, w.pending); resp.verdict {
		case done:
			w.chain, w.etag, w.pending = w.pending, resp.etag, 0
			return true
		case indeterminate, failed: // read again
		case rejected, unexpected:
			return false
		}
	}
}

// readChain returns the chain's current value, or 0 if the key does not exist.
func (w *writer) readChain(ctx context.Context) (n int, etag string, ok bool) {
	resp := w.ledger.retry(ctx, request{method: http.MethodGet, path: path(w.chainKey()), ops: read(w.chainKey())})
	switch resp.verdict {
	case failed:
		return 0, "", true
	case done:
		number, _, _ := strings.Cut(resp.body, ".")
		n, err := strconv.Atoi(number)
		if err != nil || resp.body != w.ledger.value(n) {
			w.ledger.addViolation("%s holds %q, which was never written", w.chainKey(), resp.body)
			return 0, "", false
		}
		return n, resp.etag, true
	case rejected, indeterminate, unexpected:
	}
	return 0, "", false
}

// reread resynchronizes with the stored value after a violation.
func (w *writer) reread(ctx context.Context) {
	if n, etag, ok := w.readChain(ctx); ok {
		w.chain, w.etag, w.pending = n, etag, 0
	}
}
