package replica

import (
	"context"
	"errors"
	"fmt"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/store"
)

// A transaction can delete a million keys. A standby that applied it with the core locked would answer neither its
// primary nor the monitors meanwhile, and would be taken for dead.

// errLarge tells that the next record is a large transaction.
var errLarge = errors.New("a large transaction is next")

// large is a large transaction that a standby applies without the lock of the core. Nothing else is applied meanwhile.
type large struct {
	batch *batch // begins with it
	state *store.Map
}

// beginLarge has applyLarge apply the next record.
func (r *records) beginLarge(_ *locked, b *batch) {
	r.large = &large{b, r.following}
	r.following = nil
	r.begun.Ring()
}

// applyLarge applies large transactions until ctx ends.
func (r *records) applyLarge(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-r.begun:
		}
		core := r.core.lock()
		l := r.large
		var data []byte
		if l != nil {
			data = l.batch.chunk.data
		}
		core.unlock()
		if l == nil {
			continue
		}
		rec, _, err := journal.ParseRecord(data)
		if err == nil {
			err = applyRecord(l.state, rec)
		}
		core = r.core.lock()
		r.endLarge(core, l, rec, err)
		core.unlock()
	}
}

// endLarge takes in the state after a large transaction, unless this replica was given another one or
// begins to be primary.
func (r *records) endLarge(core *locked, l *large, rec journal.Record, err error) {
	if r.large != l {
		return
	}
	r.large = nil
	if !r.mayPublish(core) {
		return // the transaction is still in the tail
	}
	if err == nil {
		l.batch.chunk, err = l.batch.chunk.after(rec.Seq)
	}
	if err != nil {
		r.core.die(fmt.Errorf("apply large transaction %s: %w", rec.Position(), err))
		return
	}
	r.following = l.state
	r.publish(core)
}

// awaitLarge waits for the present large transaction if the records behind it take much memory. The primary gets no
// acknowledgement meanwhile, and removes a standby that stays behind from the in-sync set.
func (f *standby) awaitLarge(ctx context.Context) {
	core := f.core.lock()
	next, bytes := f.records.shown(core)+1, 0
	if f.records.large != nil {
		for _, b := range f.records.tail {
			bytes += len(b.chunk.data)
		}
	}
	core.unlock()
	if bytes >= maxUnsettled {
		f.published.awaitSeq(ctx, next, f.settings.hold())
	}
}
