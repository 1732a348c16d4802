package ledger

import (
	"slices"
	"strings"

	"understudy.example/pkg/transport/wire"
)

// Check compares items, the map's contents, with the recorded responses and adds any discrepancies to
// [Ledger.Violations]. No write may be in flight, and every replica must be in sync. Check also resolves writes with
// unknown outcomes: a write that is absent now must never appear.
func (l *Ledger) Check(items []wire.Item) {
	stored := map[string]wire.Item{}
	for _, it := range items {
		if strings.HasPrefix(it.Key, l.opts.Prefix) && l.ownsKey(it.Key) {
			stored[it.Key] = it
		}
	}
	for _, w := range l.writers {
		w.checkChain(stored)
		for i := range w.entries {
			w.checkEntry(&w.entries[i], stored)
		}
	}
	for key := range stored {
		l.addViolation("%s exists but was never written", key)
	}
	l.checkHistory(items)
}

func (l *Ledger) ownsKey(key string) bool {
	return slices.ContainsFunc(l.writers, func(w *writer) bool { return strings.HasPrefix(key, w.prefix) })
}

func (w *writer) checkChain(stored map[string]wire.Item) {
	it, exists := stored[w.chainKey()]
	delete(stored, w.chainKey())
	switch {
	case !exists && w.chain == 0:
		w.pending = 0
	case !exists:
		w.ledger.addViolation("%s: value %d was acknowledged, but the key is missing", w.chainKey(), w.chain)
	case w.pending != 0 && value(it) == w.ledger.value(w.pending):
		w.chain, w.etag, w.pending = w.pending, it.ETag, 0
	case value(it) != w.ledger.value(w.chain):
		w.ledger.addViolation("%s: value %d was acknowledged, and %q is there", w.chainKey(), w.chain, value(it))
	case it.ETag != w.etag:
		w.ledger.addViolation("%s: value %d was written at %s, and again at %s", w.chainKey(), w.chain, w.etag, it.ETag)
	default:
		w.pending = 0
	}
}

func (w *writer) checkEntry(e *entry, stored map[string]wire.Item) {
	found := 0
	etag := e.etag
	for _, key := range e.keys {
		it, exists := stored[key]
		delete(stored, key)
		if !exists {
			continue
		}
		found++
		if value(it) != w.ledger.value(e.n) {
			w.ledger.addViolation("%s holds %q, which was never written", key, value(it))
		}
		if etag != "" && it.ETag != etag {
			w.ledger.addViolation("%s was written at %s, and again at %s", key, etag, it.ETag)
		}
		etag = it.ETag
	}
	switch {
	case found != 0 && found != len(e.keys):
		w.ledger.addViolation("%s: the write was applied partially", strings.Join(e.keys, " and "))
	case found == 0 && e.outcome == applied:
		w.ledger.addViolation("%s was acknowledged or observed, but is missing", strings.Join(e.keys, " and "))
	case found != 0 && e.outcome == absent:
		w.ledger.addViolation("%s was absent earlier but has reappeared", strings.Join(e.keys, " and "))
	}
	e.etag, e.outcome = etag, applied
	if found == 0 {
		e.outcome = absent
	}
}

func value(it wire.Item) string {
	if it.Value == nil {
		return ""
	}
	return *it.Value
}
