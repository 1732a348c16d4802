package replica

import (
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/testkit/testsize"
)

// This file is a bounded model checker that explores every interleaving of events around one lock. Ann acquires the
// lock and may renew it. Bob acquires it once it is free, which must never happen while Ann still relies on it.
//
// The map and the lease clock are the real implementations. The model replaces the goroutines that connect them, and
// replication: a new epoch has all committed records and any prefix of the rest. A forced failover loses one committed
// record.
//
// Model time is that of the primaries, whose clocks all run 1% faster than Ann's. She relies on the lock for as long as
// the margin allows, so a lease that expires early by any amount is detected.

const (
	lockTTL = 2 * time.Second
	// annHoldTime is Ann's TTL, plus one second for the response in flight and one second until she checks her clock.
	annHoldTime = lockTTL*101/100 + 2*time.Second

	annsLease kv.LeaseID = 1
	// maxStates bounds the read views and the rounds in a lockState.
	maxStates = 10
)

// lockRule is a safety rule that an exploration can disable.
type lockRule string

const (
	ruleResponded      lockRule = "a lease counts from a checkpoint after its grant was acknowledged"
	ruleBound          lockRule = "a lease counts from the upper bound of the clock"
	ruleMargin         lockRule = "a lease of an earlier epoch has the margin"
	ruleMarked         lockRule = "a renewal waits for its record"
	ruleCommitted      lockRule = "a renewal waits for the commit of its record"
	ruleOwnEpoch       lockRule = "a renewal record is written by the epoch that restarted the timer"
	ruleUndone         lockRule = "a lease does not revert to its recorded start after a rejected batch"
	ruleLevel          lockRule = "a lease from level 0 restarts"
	ruleState          lockRule = "a primary that does not know the level marks renewals"
	ruleForcedFailover lockRule = "a lease runs its full TTL after a forced failover"
	ruleRepeated       lockRule = "a retried grant is renewed before its response is forwarded"
)

// lockBounds limits the remaining occurrences of each kind of event.
type lockBounds struct{ waits, checkpoints, renewals, epochs, faults int8 }

// lockFacts is the comparable part of a lockState.
type lockFacts struct {
	left  lockBounds
	now   time.Duration
	level protocol.FeatureLevel // as known to the primary
	epoch protocol.Epoch

	grantSent, responseLost bool          // Ann has sent her grant; its response was lost
	grantSeq                protocol.Seq  // seq of her grant
	grantPending            bool          // the primary has not responded to it yet
	renewing                bool          // her renewal is evaluated but not acknowledged
	renewedAt               time.Duration // when it was evaluated
	recordQueued            bool          // its record is queued for the writer
	annUntil                time.Duration // how long she relies on the lock
	bobHolds                bool
}

// lockState is one state of the exploration.
type lockState struct {
	lockFacts
	t       *testing.T
	without lockRule
	clock   leaseClock
	// states holds the map state after each record: the last two committed ones, then the uncommitted ones.
	states []*store.ReadView
	from   *lockState
	event  string
}

func (l *lockState) time() time.Time            { return time.Time{}.Add(l.now) }
func (l *lockState) committed() *store.ReadView { return l.states[1] }
func (l *lockState) latest() *store.ReadView    { return l.states[len(l.states)-1] }
func (l *lockState) allCommitted() bool         { return len(l.states) == 2 }

func (l *lockState) must(err error) {
	if err != nil {
		l.t.Fatal(err, l.trace())
	}
}

// write appends one record.
func (l *lockState) write(apply func(*store.Map, protocol.Position) error) *store.Map {
	m := l.latest().Map(0)
	l.must(apply(m, protocol.Position{Epoch: l.epoch, Seq: m.Position().Seq + 1}))
	l.states = append(slices.Clip(l.states), m.ReadView())
	return m
}

func (l *lockState) execute(t *kv.Txn) {
	if l.latest().NeedsFirstCheckpoint(t) && (l.level >= leaseClockLevel || l.without == ruleLevel) {
		l.checkpoint()
	}
	l.write(func(m *store.Map, pos protocol.Position) error {
		v, _, err := m.Execute(t, pos, 1, nil)
		l.must(v.Err)
		return err
	})
}

func (l *lockState) checkpoint() {
	r := l.clock.reading(l.committed().Position().Seq, l.time())
	if l.without == ruleResponded {
		r.Responded = l.latest().Position().Seq
	}
	if l.without == ruleBound {
		r.Start = r.Elapsed
	}
	l.write(func(m *store.Map, pos protocol.Position) error {
		return m.ApplyLeaseClock(pos, store.AppendLeaseClock(nil, r))
	})
}

// grant grants a lease, which represents holding the lock.
func (l *lockState) grant(id kv.LeaseID) {
	l.execute(&kv.Txn{Then: []kv.Op{{Kind: kv.OpGrant, Lease: id, TTL: lockTTL}}})
	l.clock.start(id, leaseTimer{ttl: lockTTL, grantSeq: l.latest().Position().Seq, mayHoldLock: true}, l.time())
}

func annHas(v *store.ReadView) bool { return v.LeaseTime(annsLease).TTL != 0 }

// pass starts a round, confirms it immediately and advances time by d.
func (l *lockState) pass(d time.Duration) {
	l.clock.addRound(leaseRound{uint64(l.now), l.time(), l.latest().Position().Seq})
	l.advance()
	l.now += d
}

func (l *lockState) advance() { l.clock.advance(uint64(l.now), l.committed().Position().Seq, l.time()) }

// commit commits one record. If it is Ann's grant, she receives the response.
func (l *lockState) commit() {
	l.states = l.states[1:]
	if l.grantPending && l.committed().Position().Seq >= l.grantSeq {
		l.grantPending = false
		if t, ok := l.clock.leases[annsLease]; ok {
			l.clock.start(annsLease, t, l.time())
			if !l.responseLost {
				l.annUntil = l.now + annHoldTime
			}
		}
	}
	l.advance()
}

func (l *lockState) commitAll() {
	for !l.allCommitted() {
		l.commit()
	}
}

// beginEpoch promotes a primary that has the given states. Its epoch-start commits them.
func (l *lockState) beginEpoch(states []*store.ReadView, fork []byte) {
	l.states, l.epoch = states, l.epoch+1
	l.responseLost, l.grantPending = l.responseLost || l.grantPending, false
	l.recordQueued = l.recordQueued && l.without == ruleOwnEpoch
	l.clock.resume(l.latest().Map(0), l.time())
	m := l.write(func(m *store.Map, pos protocol.Position) error { return m.ApplyEpochStart(pos, fork) })
	if fork != nil {
		l.clock.restartAll(m, l.time())
	}
	if t, ok := l.clock.leases[annsLease]; ok && l.without == ruleMargin {
		t.mayHoldLock = false
		l.clock.leases[annsLease] = t
	}
	l.commitAll()
}

// skipsRecord reports whether the disabled rule allows a renewal without a record.
func (l *lockState) skipsRecord() bool {
	return l.without == ruleMarked || (l.level == 0 && (l.without == ruleLevel || l.without == ruleState))
}

// spend decrements a bound and reports whether any budget was left.
func spend(left *int8) bool {
	*left--
	return *left >= 0
}

// lockEvent is a state transition. apply returns false if the event is not enabled in w.
type lockEvent struct {
	name  string
	apply func(w *lockState) bool
}

// when returns an event that is enabled if ok returns true.
func when(name string, ok func(w *lockState) bool, do func(w *lockState)) lockEvent {
	return lockEvent{name, func(w *lockState) bool {
		if !ok(w) {
			return false
		}
		do(w)
		return true
	}}
}

func clientEvents() []lockEvent {
	return []lockEvent{
		when("Ann requests the lock", func(w *lockState) bool { return !w.grantSent }, func(w *lockState) {
			w.grant(annsLease)
			w.grantSent, w.grantPending, w.grantSeq = true, true, w.latest().Position().Seq
		}),
		when("her response will be lost", func(w *lockState) bool {
			return w.grantPending && !w.responseLost && spend(&w.left.faults)
		}, func(w *lockState) { w.responseLost = true }),
		// With the rule enabled, she receives the cached response only after a renewal, which is the next event.
		when("she receives the cached response", func(w *lockState) bool {
			return w.without == ruleRepeated && w.responseLost && annHas(w.committed())
		}, func(w *lockState) { w.responseLost, w.annUntil = false, w.now+annHoldTime }),
		when("she renews", func(w *lockState) bool {
			t, ok := w.clock.leases[annsLease]
			return ok && !t.final && spend(&w.left.renewals)
		}, func(w *lockState) {
			t := w.clock.leases[annsLease]
			w.clock.start(annsLease, t, w.time())
			w.renewing, w.renewedAt = true, w.now
			needed := t.grantSeq > w.committed().Position().Seq || w.committed().LeaseTime(annsLease).Unrenewed
			w.recordQueued = needed && !w.skipsRecord()
		}),
		// The response depends only on the published state, even if the record was rejected or the epoch has ended.
		when("the renewal is acknowledged", func(w *lockState) bool {
			state := w.committed()
			if w.without == ruleCommitted {
				state = w.latest()
			}
			return w.renewing && annHas(w.committed()) && annHas(state) &&
				(!state.LeaseTime(annsLease).Unrenewed || w.skipsRecord())
		}, func(w *lockState) {
			w.annUntil = max(w.annUntil, w.renewedAt+annHoldTime)
			w.renewing, w.renewedAt = false, 0
		}),
	}
}

func primaryEvents() []lockEvent {
	return []lockEvent{
		when("600 ms pass", func(w *lockState) bool { return w.grantSent && spend(&w.left.waits) }, func(w *lockState) {
			for range 3 {
				w.pass(maxLeaseStep)
			}
		}),
		when("a record is committed", func(w *lockState) bool { return !w.allCommitted() }, (*lockState).commit),
		when("a checkpoint is written", func(w *lockState) bool {
			return w.latest().HasUnrenewedLease() && spend(&w.left.checkpoints)
		}, (*lockState).checkpoint),
		when("the renewal is recorded", func(w *lockState) bool { return w.recordQueued }, func(w *lockState) {
			w.recordQueued = false
			if w.latest().LeaseTime(annsLease).Unrenewed {
				w.write(func(m *store.Map, pos protocol.Position) error {
					return m.ApplyRenewal(pos, store.AppendRenewal(nil, annsLease))
				})
			}
		}),
		when("the renewal record is rejected", func(w *lockState) bool {
			return w.recordQueued && spend(&w.left.faults)
		}, func(w *lockState) { w.recordQueued = false }),
		when("a batch that expires her lease is rejected", func(w *lockState) bool {
			return annHas(w.latest()) && spend(&w.left.faults)
		}, func(w *lockState) {
			delete(w.clock.leases, annsLease)
			w.clock.reconcile(w.latest().Map(0), w.time())
			if l, t := w.latest().LeaseTime(annsLease), w.clock.leases[annsLease]; l.Started && w.without == ruleUndone {
				t.startedAt = l.Start
				w.clock.leases[annsLease] = t
			}
		}),
		when("the primary learns of another level", func(w *lockState) bool {
			return spend(&w.left.faults)
		}, func(w *lockState) { w.level = leaseClockLevel - w.level }),
		when("her lease expires, and Bob acquires the lock", func(w *lockState) bool {
			return w.allCommitted() && annHas(w.latest())
		}, func(w *lockState) {
			for t := w.clock.leases[annsLease]; ; w.now += min(maxLeaseStep, t.lifetime()-(w.clock.elapsed-t.startedAt)) {
				w.pass(0)
				if len(w.clock.expired()) > 0 {
					break
				}
			}
			w.bobHolds = true
		}),
	}
}

func epochEvents() []lockEvent {
	events := []lockEvent{
		// A quiesce whose checkpoint is rejected is equivalent to a failover with everything committed.
		when("a switchover", func(w *lockState) bool {
			return w.latest().HasUnrenewedLease() && spend(&w.left.epochs)
		}, func(w *lockState) {
			w.checkpoint()
			w.commitAll()
			w.beginEpoch(w.states, nil)
		}),
		// If a forced failover loses the grant itself, nothing protects Ann. A deposed primary acknowledges no renewal.
		when("a forced failover that loses a record", func(w *lockState) bool {
			return annHas(w.states[0]) && spend(&w.left.epochs)
		}, func(w *lockState) {
			fork := store.AppendFork(nil, kv.Empty)
			if w.without == ruleForcedFailover {
				fork = nil
			}
			w.renewing, w.renewedAt = false, 0
			w.beginEpoch([]*store.ReadView{w.states[0], w.states[0]}, fork)
			w.states = []*store.ReadView{w.latest(), w.latest()} // The next one needs its own fork.
		}),
	}
	for kept := range maxStates {
		events = append(events, when(fmt.Sprintf("a failover that keeps %d more records", kept), func(w *lockState) bool {
			return w.grantSent && 2+kept <= len(w.states) && spend(&w.left.epochs)
		}, func(w *lockState) { w.beginEpoch(w.states[:2+kept], nil) }))
	}
	return events
}

// lockKey is the part of a lockState that later events depend on.
type lockKey struct {
	lockFacts
	elapsed time.Duration
	counted time.Time
	timer   leaseTimer
	rounds  [maxStates]struct {
		at  time.Duration
		seq protocol.Seq
	}
	committed, last protocol.Seq
	states          [maxStates]struct {
		lease   store.LeaseTime
		elapsed time.Duration
	}
}

func (l *lockState) key() lockKey {
	k := lockKey{
		lockFacts: l.lockFacts, elapsed: l.clock.elapsed, counted: l.clock.countedUntil, timer: l.clock.leases[annsLease],
		committed: l.committed().Position().Seq, last: l.latest().Position().Seq,
	}
	for i, r := range l.clock.rounds {
		k.rounds[i].at, k.rounds[i].seq = time.Duration(r.number), r.lastSeq
	}
	for i, s := range l.states {
		k.states[i].lease, k.states[i].elapsed = s.LeaseTime(annsLease), s.LeaseClock()
	}
	return k
}

func (l *lockState) trace() string {
	var events []string
	for ; l.from != nil; l = l.from {
		events = append(events, l.event)
	}
	slices.Reverse(events)
	return strings.Join(events, "; ")
}

// exploreLock returns the shortest trace that leads to two holders, or "" if there is none. It also counts all states,
// and those in which Bob acquires the lock sooner than if the last epoch had restarted Ann's lease.
func exploreLock(t *testing.T, bounds lockBounds, without lockRule) (trace string, states, sooner int) {
	events := slices.Concat(clientEvents(), primaryEvents(), epochEvents())
	empty := store.NewMap().ReadView()
	var queue []*lockState
	for level := range leaseClockLevel + 1 {
		w := &lockState{lockFacts: lockFacts{left: bounds, level: level}, t: t, without: without}
		w.beginEpoch([]*store.ReadView{empty, empty}, nil)
		queue = append(queue, w)
	}
	seen := map[lockKey]bool{}
	for ; len(queue) > 0; queue = queue[1:] {
		from := queue[0]
		var w *lockState
		for _, e := range events {
			if w == nil {
				w = new(*from)
				w.from, w.clock.leases, w.clock.rounds = from, maps.Clone(from.clock.leases), slices.Clone(from.clock.rounds)
			}
			w.event, w.left = e.name, from.left
			if !e.apply(w) {
				continue
			}
			switch k := w.key(); {
			case w.bobHolds && w.now < w.annUntil:
				return w.trace(), len(seen), sooner
			case w.bobHolds && from.epoch > from.from.epoch && w.now < from.now+annHoldTime:
				sooner++
			case !w.bobHolds && !seen[k]:
				seen[k] = true
				queue = append(queue, w)
			}
			w = nil
		}
		from.states, from.clock = nil, leaseClock{} // A trace needs only the events.
	}
	return "", len(seen), sooner
}

// UNDERSTUDY_LOCK_BOUNDS overrides the bounds, for example "2 2 2 2 1", in the field order of lockBounds.
func TestLock_NeverHasTwoHolders(t *testing.T) {
	bounds := testsize.Choose(
		lockBounds{waits: 1, checkpoints: 1, renewals: 1, epochs: 1, faults: 1},
		lockBounds{waits: 2, checkpoints: 2, renewals: 1, epochs: 2, faults: 1})
	if text := os.Getenv("UNDERSTUDY_LOCK_BOUNDS"); text != "" {
		b := &bounds
		_, err := fmt.Sscan(text, &b.waits, &b.checkpoints, &b.renewals, &b.epochs, &b.faults)
		require.NoError(t, err)
	}
	trace, states, sooner := exploreLock(t, bounds, "")
	require.Empty(t, trace)
	require.Positive(t, sooner, "leases must carry over into the next epoch")
	t.Log(states, "states")
}

func TestLock_NeedsEveryRule(t *testing.T) {
	testsize.FullOnly(t)
	for _, rule := range []lockRule{
		ruleResponded, ruleBound, ruleMargin, ruleMarked, ruleCommitted, ruleOwnEpoch, ruleUndone, ruleLevel, ruleState,
		ruleForcedFailover, ruleRepeated,
	} {
		bounds := lockBounds{waits: 1, checkpoints: 2, renewals: 1, epochs: 1}
		if rule == ruleUndone || rule == ruleState || rule == ruleRepeated {
			bounds.faults = 1
		}
		if rule == ruleBound {
			bounds.waits = 2
		}
		trace, states, _ := exploreLock(t, bounds, rule)
		require.NotEmpty(t, trace, "not needed: %s", rule)
		t.Logf("without %q, after %d states: %s", rule, states, trace)
	}
}

// leaseClockLevel is the feature level below which a 0.2.0 primary writes no initial lease checkpoint.
const leaseClockLevel protocol.FeatureLevel = 1
