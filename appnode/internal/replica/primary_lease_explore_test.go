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

// This file explores every order of events around one lock, within bounds. Ann takes the lock and may renew it. Bob
// takes it when it is free. He must never get it while Ann still relies on it.
//
// The map and the lease clock are the real ones. The model stands in for the goroutines that connect them, and for
// replication: a new epoch has all committed records and any prefix of the others. An override loses a committed one.
//
// The model's time is that of the primaries, whose clocks are all 1 % faster than Ann's. She relies on the lock for as
// long as the margin allows, so a lease that is short by any amount is found.

const (
	lockTTL = 2 * time.Second
	// annRelies is her TTL, a second for which the answer was under way, and a second until she looks at her clock.
	annRelies = lockTTL*101/100 + 2*time.Second

	annsLease kv.LeaseID = 1
	// maxStates bounds the states and the rounds of a world.
	maxStates = 10
)

// lockRule is a rule that an exploration can leave out.
type lockRule string

const (
	ruleResponded lockRule = "a lease counts from a record after its grant was answered"
	ruleBound     lockRule = "a lease counts from the upper bound of the clock"
	ruleMargin    lockRule = "a lease of an earlier epoch has the margin"
	ruleMarked    lockRule = "a renewal waits for its record"
	ruleCommitted lockRule = "a renewal waits for the commit of its record"
	ruleOwnEpoch  lockRule = "a renewal record is written by the epoch that restarted the timer"
	ruleUndone    lockRule = "a lease does not go back to its recorded start after a refused batch"
	ruleLevel     lockRule = "a lease from level 0 starts anew"
	ruleState     lockRule = "a primary that does not know the level marks renewals"
	ruleOverride  lockRule = "a lease runs its full time after an override"
	ruleRepeated  lockRule = "a repeated grant is renewed before its answer is passed on"
)

// lockBounds says how often each kind of event may still happen.
type lockBounds struct{ waits, clockRecords, renewals, epochs, faults int8 }

// lockFacts is the part of a lockWorld that can be compared as it is.
type lockFacts struct {
	left  lockBounds
	now   time.Duration
	level protocol.FeatureLevel // as the primary knows it
	epoch protocol.Epoch

	asked, repeats bool          // Ann has sent her grant; she did not get its answer
	grantSeq       protocol.Seq  // of her grant
	grantWaits     bool          // the primary has yet to answer it
	renewing       bool          // a renewal of hers is evaluated and not answered
	renewedAt      time.Duration // when it was evaluated
	recordQueued   bool          // its record waits for the writer
	annUntil       time.Duration // she relies on the lock until then
	bobHolds       bool
}

// lockWorld is one state of the exploration.
type lockWorld struct {
	lockFacts
	t       *testing.T
	without lockRule
	clock   leaseClock
	// states has the state after each record: the last but one committed, the last committed, and the uncommitted.
	states []*store.ReadView
	from   *lockWorld
	event  string
}

func (w *lockWorld) time() time.Time            { return time.Time{}.Add(w.now) }
func (w *lockWorld) committed() *store.ReadView { return w.states[1] }
func (w *lockWorld) latest() *store.ReadView    { return w.states[len(w.states)-1] }
func (w *lockWorld) allCommitted() bool         { return len(w.states) == 2 }

func (w *lockWorld) must(err error) {
	if err != nil {
		w.t.Fatal(err, w.trace())
	}
}

// write appends one record.
func (w *lockWorld) write(apply func(*store.Map, protocol.Position) error) *store.Map {
	m := w.latest().Map(0)
	w.must(apply(m, protocol.Position{Epoch: w.epoch, Seq: m.Position().Seq + 1}))
	w.states = append(slices.Clip(w.states), m.ReadView())
	return m
}

func (w *lockWorld) execute(t *kv.Txn) {
	if w.latest().NeedsFirstCheckpoint(t) && (w.level >= leaseClockLevel || w.without == ruleLevel) {
		w.recordClock()
	}
	w.write(func(m *store.Map, pos protocol.Position) error {
		v, _, err := m.Execute(t, pos, 1, nil)
		w.must(v.Err)
		return err
	})
}

func (w *lockWorld) recordClock() {
	r := w.clock.reading(w.committed().Position().Seq, w.time())
	if w.without == ruleResponded {
		r.Responded = w.latest().Position().Seq
	}
	if w.without == ruleBound {
		r.Start = r.Elapsed
	}
	w.write(func(m *store.Map, pos protocol.Position) error {
		return m.ApplyLeaseClock(pos, store.AppendLeaseClock(nil, r))
	})
}

// take grants a lease. Holding it stands for holding the lock.
func (w *lockWorld) take(id kv.LeaseID) {
	w.execute(&kv.Txn{Then: []kv.Op{{Kind: kv.OpGrant, Lease: id, TTL: lockTTL}}})
	w.clock.start(id, leaseTimer{ttl: lockTTL, grantSeq: w.latest().Position().Seq, mayHoldLock: true}, w.time())
}

func annHas(v *store.ReadView) bool { return v.LeaseTime(annsLease).TTL != 0 }

// pass begins a round, which is confirmed at once, and lets time pass.
func (w *lockWorld) pass(d time.Duration) {
	w.clock.addRound(leaseRound{uint64(w.now), w.time(), w.latest().Position().Seq})
	w.advance()
	w.now += d
}

func (w *lockWorld) advance() { w.clock.advance(uint64(w.now), w.committed().Position().Seq, w.time()) }

// commit commits one record. If that is Ann's grant, she gets the answer.
func (w *lockWorld) commit() {
	w.states = w.states[1:]
	if w.grantWaits && w.committed().Position().Seq >= w.grantSeq {
		w.grantWaits = false
		if t, ok := w.clock.leases[annsLease]; ok {
			w.clock.start(annsLease, t, w.time())
			if !w.repeats {
				w.annUntil = w.now + annRelies
			}
		}
	}
	w.advance()
}

func (w *lockWorld) commitAll() {
	for !w.allCommitted() {
		w.commit()
	}
}

// beginEpoch lets a primary take over that has these states. It commits them with its epoch-start.
func (w *lockWorld) beginEpoch(states []*store.ReadView, fork []byte) {
	w.states, w.epoch = states, w.epoch+1
	w.repeats, w.grantWaits = w.repeats || w.grantWaits, false
	w.recordQueued = w.recordQueued && w.without == ruleOwnEpoch
	w.clock.resume(w.latest().Map(0), w.time())
	m := w.write(func(m *store.Map, pos protocol.Position) error { return m.ApplyEpochStart(pos, fork) })
	if fork != nil {
		w.clock.restartAll(m, w.time())
	}
	if t, ok := w.clock.leases[annsLease]; ok && w.without == ruleMargin {
		t.mayHoldLock = false
		w.clock.leases[annsLease] = t
	}
	w.commitAll()
}

// skipsRecord reports whether the rule that is left out lets a renewal go without its record.
func (w *lockWorld) skipsRecord() bool {
	return w.without == ruleMarked || (w.level == 0 && (w.without == ruleLevel || w.without == ruleState))
}

// spend takes one from a bound, and reports whether there was one.
func spend(left *int8) bool {
	*left--
	return *left >= 0
}

// lockEvent changes a world, or returns false if it cannot happen there.
type lockEvent struct {
	name   string
	happen func(w *lockWorld) bool
}

// when returns an event that is possible if ok says so.
func when(name string, ok func(w *lockWorld) bool, do func(w *lockWorld)) lockEvent {
	return lockEvent{name, func(w *lockWorld) bool {
		if !ok(w) {
			return false
		}
		do(w)
		return true
	}}
}

func annsEvents() []lockEvent {
	return []lockEvent{
		when("Ann asks", func(w *lockWorld) bool { return !w.asked }, func(w *lockWorld) {
			w.take(annsLease)
			w.asked, w.grantWaits, w.grantSeq = true, true, w.latest().Position().Seq
		}),
		when("her answer will be lost", func(w *lockWorld) bool {
			return w.grantWaits && !w.repeats && spend(&w.left.faults)
		}, func(w *lockWorld) { w.repeats = true }),
		// With the rule, she gets the repeated answer only after a renewal, which is the next event.
		when("she gets the repeated answer", func(w *lockWorld) bool {
			return w.without == ruleRepeated && w.repeats && annHas(w.committed())
		}, func(w *lockWorld) { w.repeats, w.annUntil = false, w.now+annRelies }),
		when("she renews", func(w *lockWorld) bool {
			t, ok := w.clock.leases[annsLease]
			return ok && !t.final && spend(&w.left.renewals)
		}, func(w *lockWorld) {
			t := w.clock.leases[annsLease]
			w.clock.start(annsLease, t, w.time())
			w.renewing, w.renewedAt = true, w.now
			needed := t.grantSeq > w.committed().Position().Seq || w.committed().LeaseTime(annsLease).Unrenewed
			w.recordQueued = needed && !w.skipsRecord()
		}),
		// The answer depends on the published state alone, even if the record was refused or the epoch has ended.
		when("the renewal is answered", func(w *lockWorld) bool {
			state := w.committed()
			if w.without == ruleCommitted {
				state = w.latest()
			}
			return w.renewing && annHas(w.committed()) && annHas(state) &&
				(!state.LeaseTime(annsLease).Unrenewed || w.skipsRecord())
		}, func(w *lockWorld) {
			w.annUntil = max(w.annUntil, w.renewedAt+annRelies)
			w.renewing, w.renewedAt = false, 0
		}),
	}
}

func primarysEvents() []lockEvent {
	return []lockEvent{
		when("600 ms pass", func(w *lockWorld) bool { return w.asked && spend(&w.left.waits) }, func(w *lockWorld) {
			for range 3 {
				w.pass(maxLeaseStep)
			}
		}),
		when("a record is committed", func(w *lockWorld) bool { return !w.allCommitted() }, (*lockWorld).commit),
		when("the clock is recorded", func(w *lockWorld) bool {
			return w.latest().HasUnrenewedLease() && spend(&w.left.clockRecords)
		}, (*lockWorld).recordClock),
		when("the renewal is recorded", func(w *lockWorld) bool { return w.recordQueued }, func(w *lockWorld) {
			w.recordQueued = false
			if w.latest().LeaseTime(annsLease).Unrenewed {
				w.write(func(m *store.Map, pos protocol.Position) error {
					return m.ApplyRenewal(pos, store.AppendRenewal(nil, annsLease))
				})
			}
		}),
		when("the renewal record is refused", func(w *lockWorld) bool {
			return w.recordQueued && spend(&w.left.faults)
		}, func(w *lockWorld) { w.recordQueued = false }),
		when("a batch that ends her lease is refused", func(w *lockWorld) bool {
			return annHas(w.latest()) && spend(&w.left.faults)
		}, func(w *lockWorld) {
			delete(w.clock.leases, annsLease)
			w.clock.reconcile(w.latest().Map(0), w.time())
			if l, t := w.latest().LeaseTime(annsLease), w.clock.leases[annsLease]; l.Started && w.without == ruleUndone {
				t.startedAt = l.Start
				w.clock.leases[annsLease] = t
			}
		}),
		when("the primary learns of another level", func(w *lockWorld) bool {
			return spend(&w.left.faults)
		}, func(w *lockWorld) { w.level = leaseClockLevel - w.level }),
		when("her lease runs out, and Bob takes the lock", func(w *lockWorld) bool {
			return w.allCommitted() && annHas(w.latest())
		}, func(w *lockWorld) {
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
		// A seal whose record is refused is a failover in which all is committed.
		when("a switchover", func(w *lockWorld) bool {
			return w.latest().HasUnrenewedLease() && spend(&w.left.epochs)
		}, func(w *lockWorld) {
			w.recordClock()
			w.commitAll()
			w.beginEpoch(w.states, nil)
		}),
		// If an override loses the grant itself, nothing protects Ann. A deposed primary answers no renewal.
		when("an override that loses a record", func(w *lockWorld) bool {
			return annHas(w.states[0]) && spend(&w.left.epochs)
		}, func(w *lockWorld) {
			fork := store.AppendFork(nil, kv.Empty)
			if w.without == ruleOverride {
				fork = nil
			}
			w.renewing, w.renewedAt = false, 0
			w.beginEpoch([]*store.ReadView{w.states[0], w.states[0]}, fork)
			w.states = []*store.ReadView{w.latest(), w.latest()} // The next override has a fork of its own.
		}),
	}
	for kept := range maxStates {
		events = append(events, when(fmt.Sprintf("a failover that keeps %d more records", kept), func(w *lockWorld) bool {
			return w.asked && 2+kept <= len(w.states) && spend(&w.left.epochs)
		}, func(w *lockWorld) { w.beginEpoch(w.states[:2+kept], nil) }))
	}
	return events
}

// lockKey has all of a world that later events depend on.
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

func (w *lockWorld) key() lockKey {
	k := lockKey{
		lockFacts: w.lockFacts, elapsed: w.clock.elapsed, counted: w.clock.countedUntil, timer: w.clock.leases[annsLease],
		committed: w.committed().Position().Seq, last: w.latest().Position().Seq,
	}
	for i, r := range w.clock.rounds {
		k.rounds[i].at, k.rounds[i].seq = time.Duration(r.number), r.lastSeq
	}
	for i, s := range w.states {
		k.states[i].lease, k.states[i].elapsed = s.LeaseTime(annsLease), s.LeaseClock()
	}
	return k
}

func (w *lockWorld) trace() string {
	var events []string
	for ; w.from != nil; w = w.from {
		events = append(events, w.event)
	}
	slices.Reverse(events)
	return strings.Join(events, "; ")
}

// exploreLock returns the shortest way to two holders, or "". It also counts the states, and those in which Bob gets
// the lock sooner than if the last epoch had started Ann's lease anew.
func exploreLock(t *testing.T, bounds lockBounds, without lockRule) (trace string, states, sooner int) {
	events := slices.Concat(annsEvents(), primarysEvents(), epochEvents())
	empty := store.NewMap().ReadView()
	var queue []*lockWorld
	for level := range leaseClockLevel + 1 {
		w := &lockWorld{lockFacts: lockFacts{left: bounds, level: level}, t: t, without: without}
		w.beginEpoch([]*store.ReadView{empty, empty}, nil)
		queue = append(queue, w)
	}
	seen := map[lockKey]bool{}
	for ; len(queue) > 0; queue = queue[1:] {
		from := queue[0]
		var w *lockWorld
		for _, e := range events {
			if w == nil {
				w = new(*from)
				w.from, w.clock.leases, w.clock.rounds = from, maps.Clone(from.clock.leases), slices.Clone(from.clock.rounds)
			}
			w.event, w.left = e.name, from.left
			if !e.happen(w) {
				continue
			}
			switch k := w.key(); {
			case w.bobHolds && w.now < w.annUntil:
				return w.trace(), len(seen), sooner
			case w.bobHolds && from.epoch > from.from.epoch && w.now < from.now+annRelies:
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

// UNDERSTUDY_LOCK_BOUNDS sets other bounds, such as "2 2 2 2 1". They are in the order of lockBounds.
func TestALockNeverHasTwoHolders(t *testing.T) {
	bounds := testsize.Choose(
		lockBounds{waits: 1, clockRecords: 1, renewals: 1, epochs: 1, faults: 1},
		lockBounds{waits: 2, clockRecords: 2, renewals: 1, epochs: 2, faults: 1})
	if text := os.Getenv("UNDERSTUDY_LOCK_BOUNDS"); text != "" {
		b := &bounds
		_, err := fmt.Sscan(text, &b.waits, &b.clockRecords, &b.renewals, &b.epochs, &b.faults)
		require.NoError(t, err)
	}
	trace, states, sooner := exploreLock(t, bounds, "")
	require.Empty(t, trace)
	require.Positive(t, sooner, "leases do go on in the next epoch")
	t.Log(states, "states")
}

func TestALockNeedsEachRule(t *testing.T) {
	testsize.FullOnly(t)
	for _, rule := range []lockRule{
		ruleResponded, ruleBound, ruleMargin, ruleMarked, ruleCommitted, ruleOwnEpoch, ruleUndone, ruleLevel, ruleState,
		ruleOverride, ruleRepeated,
	} {
		bounds := lockBounds{waits: 1, clockRecords: 2, renewals: 1, epochs: 1}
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

// leaseClockLevel is the feature level below which a primary of 0.2.0 writes no first clock record.
const leaseClockLevel protocol.FeatureLevel = 1
