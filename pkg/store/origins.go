package store

import (
	"math"
	"sync"

	"understudy.example/pkg/kv"
)

// origins has the entries at the beginning of the history of all keys that have changed since. Views with the same
// beginning share it. The first watch that needs it makes it: to search the whole history for each of thousands of
// watches takes minutes.
type origins struct {
	mu   sync.Mutex
	keys *entries    // nil: not made yet; what is here never changes
	seen kv.Revision // the changes up to here are in keys
}

// of returns the entries for a view.
func (o *origins) of(v *View) *entries {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.keys != nil && o.seen >= v.revision {
		return o.keys
	}
	next := newEntries()
	if o.keys != nil {
		next = copyOfEntries(o.keys)
	}
	add := func(changes []change) {
		for _, c := range changes {
			if c.before != nil && c.before.mod() < v.past.from {
				next.Set(c.before)
			}
		}
	}
	runs, newest := v.past.since(o.seen, math.MaxInt, nil)
	for _, r := range runs {
		add(r.changes)
	}
	add(newest)
	o.keys, o.seen = next, v.revision
	return next
}
