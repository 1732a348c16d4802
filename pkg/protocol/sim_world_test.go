package protocol_test

import (
	"container/heap"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/replication"
)

// world is a simulated cluster in virtual time: real replicas, one or three real
// monitors, and a real registry, with simulated disks and network. Everything depends
// only on the random seed, so that a failure can be repeated.
type world struct {
	seed   uint64
	rng    *rand.Rand
	start  time.Time
	now    time.Time
	queue  events
	serial uint64

	nodes []*node
	// strays are machines with a copy of a node's directory. A process there reports as
	// that node.
	strays []*node
	// adding has the replicas whose addition was requested, with the version of the
	// request. Until there is a newer version, the registry may still accept it.
	adding map[protocol.UUID]protocol.Version
	// monitors has the newest boot of each monitor. monitor is the leader; the registry
	// accepts commands only from it.
	monitors  []*monitorProcess
	starts    int // of monitors so far
	monitor   *monitorProcess
	reg       registry.Registry
	cuts      map[[2]string]time.Time // directions between two hosts that are cut, and until when
	faults    faultMix
	calm      bool // no more faults: every message arrives
	writes    int
	addresses int // number of addresses used so far
	steps     int
	// harms counts the faults so far. skip has the numbers of those to leave out.
	harms int
	skip  []int
	loss  registryLoss
	ails  *rand.Rand // of the ailments
	// These flags break a rule around the core, to prove that the clients' histories
	// show it. hasty: reads without a confirm round. forgetful: writes are acknowledged
	// when only the primary's disk has them.
	hasty, forgetful bool
	// The same for repeated requests. shortSighted: ids are looked up only in the
	// applied state. amnesic: refusals are not stored.
	shortSighted, amnesic bool

	check   checker
	tracing bool
	trace   []string
}

type event struct {
	at     time.Time
	serial uint64
	do     func()
}

type events []event

func (q events) Len() int { return len(q) }

func (q events) Less(i, j int) bool {
	if q[i].at.Equal(q[j].at) {
		return q[i].serial < q[j].serial
	}
	return q[i].at.Before(q[j].at)
}

func (q events) Swap(i, j int) { q[i], q[j] = q[j], q[i] }

func (q *events) Push(x any) { *q = append(*q, x.(event)) }

func (q *events) Pop() any {
	old := *q
	e := old[len(old)-1]
	old[len(old)-1] = event{}
	*q = old[:len(old)-1]
	return e
}

// after schedules an event.
func (w *world) after(d time.Duration, do func()) {
	w.serial++
	heap.Push(&w.queue, event{w.now.Add(d), w.serial, do})
}

// every schedules a repeated event, with a little jitter.
func (w *world) every(d time.Duration, do func() (again bool)) {
	w.after(d+w.upTo(d/20), func() {
		if do() {
			w.every(d, do)
		}
	})
}

// runUntil lets time pass until t, or until the checker finds a violation.
func (w *world) runUntil(t time.Time) {
	for len(w.queue) > 0 && !w.queue[0].at.After(t) && w.check.broken == "" {
		e := heap.Pop(&w.queue).(event)
		w.now = e.at
		w.steps++
		w.safely(e.do)
		w.safely(func() { w.check.always(w) })
	}
	w.now = t
}

// safely reports a panic, such as a failed assertion, as a violation.
func (w *world) safely(do func()) {
	defer func() {
		if p := recover(); p != nil {
			w.check.fail(w, "panic: %v", p)
		}
	}()
	do()
}

func (w *world) tell(format string, args ...any) {
	if w.tracing {
		w.trace = append(w.trace, fmt.Sprintf("%9.3f ", w.now.Sub(w.start).Seconds())+fmt.Sprintf(format, args...))
	}
}

// upTo returns a random time below d.
func (w *world) upTo(d time.Duration) time.Duration {
	if d <= 0 {
		return 0
	}
	return time.Duration(w.rng.Int64N(int64(d)))
}

// chance returns true once in n calls, but never in a calm cluster.
func (w *world) chance(n int) bool { return !w.calm && w.rng.IntN(n) == 0 }

// delay returns the delay of a message: usually short, sometimes very long.
func (w *world) delay() time.Duration {
	d := 100*time.Microsecond + w.upTo(time.Millisecond)
	if w.faults.slowNet && w.chance(20) {
		d += w.upTo(200 * time.Millisecond)
	}
	return d
}

func (w *world) isCut(from, to string) bool { return w.now.Before(w.cuts[[2]string{from, to}]) }

// send transports a message that is not part of a stream. It may be lost, be late, or
// arrive a second time much later.
func (w *world) send(from, to string, arrive func()) {
	if w.isCut(from, to) || w.faults.lossy && w.chance(15) {
		return
	}
	w.after(w.delay(), func() {
		if !w.isCut(from, to) {
			arrive()
		}
	})
	if w.faults.copies && w.chance(10) {
		w.after(w.upTo(3*time.Second), arrive)
	}
}

// node is a machine with one data directory and, if it runs, one process.
type node struct {
	name    string
	address string // where it listens; each machine has its own
	dir     *directory
	process *process
	lives   int // number of data directories so far
	ails    ailment
}

// directory is the data that survives a crash.
type directory struct {
	uuid     protocol.UUID
	boots    uint64
	cluster  string
	accepted protocol.Epoch
	stamp    protocol.Stamp // the newest one of the registry
	records  []entry
	durable  int // records[:durable] is synced
	lost     bool
	older    bool // restored from a backup, and not added to the in-sync set since
}

// entry is a record. The id distinguishes records at the same position.
type entry struct {
	at     protocol.Position
	id     int
	commit protocol.Seq
	by     protocol.ReplicaBoot // of an epoch-start
	// request is the id of the request that the record answers, 0 for none. refused
	// means that the answer is a refusal.
	request int
	refused bool
}

func (d *directory) last() protocol.Position {
	if len(d.records) == 0 {
		return protocol.Position{}
	}
	return d.records[len(d.records)-1].at
}

// saved returns the state that a process finds in its directory when it starts.
func (d *directory) saved() replication.Saved {
	s := replication.Saved{Accepted: d.accepted, Last: d.last()}
	for _, r := range d.records {
		s.Commit = max(s.Commit, r.commit)
		if n := len(s.Boundaries); n == 0 || s.Boundaries[n-1].Epoch != r.at.Epoch {
			s.Boundaries = append(s.Boundaries, protocol.Boundary{Epoch: r.at.Epoch, First: r.at.Seq})
		}
	}
	return s
}

// machines returns the nodes and the strays.
func (w *world) machines() []*node { return append(slices.Clip(w.nodes), w.strays...) }

// listening returns the process at an address, or nil.
func (w *world) listening(address string) *process {
	for _, n := range w.machines() {
		if n.address == address && n.process != nil && !n.process.dead {
			return n.process
		}
	}
	return nil
}

// running returns the process of a replica at its registered address, or nil.
func (w *world) running(u protocol.UUID) *process {
	e, _ := w.reg.NodeOf(u)
	if p := w.listening(e.Address); p != nil && p.me.UUID == u {
		return p
	}
	return nil
}

// directory returns the directory of a replica in sync: the one at the address where it
// was added. It returns nil if that is lost.
func (w *world) directory(u protocol.UUID) *directory {
	for _, n := range w.machines() {
		if n.dir != nil && n.dir.uuid == u && n.address == w.reg.Maps[0].Addresses[u] && (!n.dir.older || holds(n.dir, w.check.top, n.dir.durable)) {
			return n.dir
		}
	}
	return nil
}
