package replica

import (
	"time"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/store"
)

const (
	// markEvery is how often a primary notes which revision the map has.
	markEvery = 30 * time.Second
	// keepStage is how long the keys of a restore stay after its last step. The restore of a cluster
	// fills all other maps between two steps of the first one.
	keepStage = 24 * time.Hour
)

// mark is the revision of the map at a time.
type mark struct {
	at       time.Time
	revision kv.Revision
}

// housekeeping returns what the primary writes by itself: the ends of leases and of abandoned restores, and compactions. Each is a
// transaction like those of clients. On a full disk it waits until [Replica.CheckRoom] or a client finds room:
// the writer would try again and again.
func (g *ownEpoch) housekeeping() (writes []*write) {
	if g.room.full.Load() {
		return nil
	}
	add := func(op kv.Op) {
		t := &kv.Txn{Map: g.opts.Map, Then: []kv.Op{op}}
		writes = append(writes, &write{txn: t, size: t.Size() + idCost, at: time.Now(), done: make(chan result, 1), own: true})
	}
	if g.newest.LeaseCount() > 0 {
		core := g.core.lock()
		ended := g.leases.runOut()
		core.unlock()
		for _, id := range ended {
			add(kv.Op{Kind: kv.OpRevoke, Lease: id})
		}
	}
	if id := abandoned(g.newest, &g.clock); id != 0 {
		add((&kv.Restore{Step: kv.StepAbort, ID: id}).Op())
	}
	if at := g.outdated(time.Now()); at > 0 {
		add(kv.Op{Kind: kv.OpCompact, At: at, Auto: true})
	}
	return writes
}

// abandoned returns the id of a restore whose keys are to be discarded, or 0.
func abandoned(m *store.Map, c *clock) uint64 {
	if stage, _, used := m.Stage(); stage.ID != 0 && !stage.Swapped && time.Duration(c.mapTime()-used) > keepStage {
		return stage.ID
	}
	return 0
}

// aging tells the writer of a map that is idle to look at its history and its stage again, as long as there is one.
func (g *ownEpoch) aging() <-chan time.Time {
	stage, _, _ := g.newest.Stage()
	if from, _ := g.newest.History(); from == g.newest.Revision() && stage.ID == 0 {
		return nil
	}
	return time.After(markEvery)
}

// outdated returns the revision at which the history is to begin; 0: it is fine as it is. It forgets much
// in several steps.
func (g *ownEpoch) outdated(now time.Time) kv.Revision {
	from, bytes := g.newest.History()
	if n := len(g.marks); n == 0 || now.Sub(g.marks[n-1].at) >= markEvery {
		g.marks = append(g.marks, mark{now, g.newest.Revision()})
	}
	for now.Sub(g.marks[0].at) > store.KeepHistory {
		g.forget, g.marks = g.marks[0].revision, g.marks[1:]
	}
	to := g.forget
	// The memory counts once a compaction is published. Until then, another one would be too much.
	if shown, _ := g.published.view.Load().History(); shown == from && g.opts.Siblings.tooMuchHistory(bytes) {
		to = max(to, g.newest.Excess(bytes/4))
	}
	if to <= from {
		return 0
	}
	return g.newest.Step(to)
}

// sizeOf returns what the records of writes take in the journal at most.
func sizeOf(writes []*write) (n int) {
	for _, w := range writes {
		n += w.size + journal.RecordHeader
	}
	return n
}
