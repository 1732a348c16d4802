package replica

import (
	"errors"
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
// lock and may renew it. Bob acquires it once it is free, which must never happen while Ann relies on it.
//
// The map and the lease clock are the real implementations. The model replaces the goroutines that connect them, and
// replication: a new epoch has all committed records and any prefix of the rest. A forced failover loses one committed
// record.
//
// Model time is that of the primaries, whose clocks all run 1% faster than Ann's. She relies on the lock for as long as
// the margin allows, so a lease that expires early by any amount is detected. Her responses may be slow, in which
// case they report a shorter TTL.

const (
	lockTTL = 2 * time.Second
	// annHoldTime is Ann's TTL, plus one second for the response in flight and one second until she checks her clock.
	// The seconds are literal because every version must allow for them.
	annHoldTime = lockTTL*101/100 + 2*time.Second

	annLease kv.LeaseID = 1
	// maxStates and maxRounds bound the read views and the rounds in a lockState.
	maxStates = 10
	maxRounds = leaseRoundTimeout/maxLeaseStep + 2
)

// lockRule is a safety rule that an exploration can disable.
type lockRule string

const (
	ruleAfterAck       lockRule = "a lease counts from a checkpoint after its grant was acknowledged"
	ruleUpperBound     lockRule = "a lease counts from the upper bound of the clock"
	ruleMargin         lockRule = "a lease of an earlier epoch has the margin"
	ruleRenewalRecord  lockRule = "a renewal waits for its record"
	ruleRenewalCommit  lockRule = "a renewal waits for the commit of its record"
	ruleOwnEpoch       lockRule = "a renewal record is written by the epoch that restarted the timer"
	ruleRollback       lockRule = "a lease does not revert to its recorded start after a rejected batch"
	ruleForcedFailover lockRule = "a lease runs its full TTL after a forced failover"
	ruleRetriedGrant   lockRule = "a retried grant is renewed before its response is forwarded"
	ruleReportedTTL    lockRule = "a slow response reports a shorter TTL"
)

// lockBounds limits the remaining occurrences of each kind of event.
type lockBounds struct {
	waits, checkpoints, renewals, epochs, faults int8

	backlogs int8 // waits that are as long as a standby may lag
}

// lockVars is the comparable part of a lockState.
type lockVars struct {
	budget lockBounds
	now    time.Duration
	epoch  protocol.Epoch

	grantSent, responseLost bool          // Ann has sent her grant; its response was lost
	grantSeq                protocol.Seq  // seq of her grant
	grantPending            bool          // the primary has not responded to it yet
	renewing                bool          // her renewal is evaluated but not acknowledged
	renewedAt               time.Duration // when it was evaluated
	ackedSeq                protocol.Seq  // the committed seq at that time
	recordQueued            bool          // its record is queued for the writer
	annDeadline             time.Duration // how long she relies on the lock
	bobHasLock              bool
}

// lockState is one state of the exploration.
type lockState struct {
	lockVars
	t            *testing.T
	disabledRule lockRule
	clock        leaseClock
	// states holds the map state after each record: the last two committed ones, then the uncommitted ones.
	states []*store.ReadView
	parent *lockState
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
	m := l.latest().Map()
	l.must(apply(m, protocol.Position{Epoch: l.epoch, Seq: m.Position().Seq + 1}))
	l.states = append(slices.Clip(l.states), m.ReadView())
	return m
}

func (l *lockState) checkpoint() {
	r := l.clock.checkpoint(l.committed().Position().Seq, l.time())
	if l.disabledRule == ruleAfterAck {
		r.AckedSeq = l.latest().Position().Seq
	}
	if l.disabledRule == ruleUpperBound {
		r.Start = r.Elapsed
	}
	l.write(func(m *store.Map, pos protocol.Position) error {
		return m.ApplyLeaseClock(pos, store.AppendLeaseClock(nil, r))
	})
}

// acquire grants Ann's lease. The model omits the conditional put of her key, and applies its margin immediately,
// because she does not rely on the lock before that put.
func (l *lockState) acquire() {
	txn := &kv.Txn{Then: []kv.Op{{Kind: kv.OpGrant, Lease: annLease, TTL: lockTTL}}}
	if l.latest().NeedsFirstCheckpoint(txn) {
		l.checkpoint()
	}

	l.write(func(m *store.Map, pos protocol.Position) error {
		eval, _, err := m.Execute(txn, pos, 1, nil)
		return errors.Join(err, eval.Err)
	})

	l.grantSent = true
	l.grantPending, l.responseLost = true, false
	l.grantSeq = l.latest().Position().Seq
	l.clock.start(annLease, leaseTimer{ttl: lockTTL, grantSeq: l.grantSeq, mayHoldLock: true}, l.time())
}

func hasAnnLease(v *store.ReadView) bool { return v.LeaseTime(annLease).TTL != 0 }

// tick starts a round, confirms it immediately and advances time by d.
func (l *lockState) tick(d time.Duration) {
	l.clock.addRound(leaseRound{uint64(l.now), l.time(), l.latest().Position().Seq})
	l.advance()
	l.now += d
}

func (l *lockState) advance() {
	l.clock.advance(uint64(l.now), l.committed().Position().Seq, l.time())
}

// holdTime returns the longest that Ann relies on the lock after the primary has started her lease, over all latencies
// of the response. The worst case is a request that took no time to arrive, so that all of the latency follows the start.
func (l *lockState) holdTime() (longest time.Duration) {
	for age := time.Duration(0); age <= protocol.MaxWriteDelay; age += 100 * time.Millisecond {
		ttl := protocol.ReportedTTL(lockTTL, age)
		if l.disabledRule == ruleReportedTTL {
			ttl = lockTTL
		}
		if ttl > 0 {
			longest = max(longest, age+ttl*101/100+time.Second)
		}
	}

	// A client may also rely on the full TTL if the response took up to a second.
	return max(longest, annHoldTime)
}

// commit commits one record. If it is Ann's grant, she receives the response.
func (l *lockState) commit() {
	l.states = l.states[1:]
	if l.grantPending && l.committed().Position().Seq >= l.grantSeq {
		l.grantPending = false
		if t, ok := l.clock.leases[annLease]; ok {
			l.clock.start(annLease, t, l.time())
			if !l.responseLost {
				l.annDeadline = l.now + l.holdTime()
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
	l.recordQueued = l.recordQueued && l.disabledRule == ruleOwnEpoch
	l.clock.resume(l.latest().Map(), l.time())
	m := l.write(func(m *store.Map, pos protocol.Position) error { return m.ApplyEpochStart(pos, fork) })
	if fork != nil {
		l.clock.restartAll(m, l.time())
	}
	if t, ok := l.clock.leases[annLease]; ok && l.disabledRule == ruleMargin {
		t.mayHoldLock = false
		l.clock.set(annLease, t)
	}
	l.commitAll()
}

// canSkipRecord reports whether the disabled rule allows a renewal without a record.
func (l *lockState) canSkipRecord() bool {
	return l.disabledRule == ruleRenewalRecord
}

// spend decrements a bound and reports whether any budget was left.
func spend(budget *int8) bool {
	*budget--
	return *budget >= 0
}

// lockEvent is a state transition. apply returns false if the event is not enabled in s.
type lockEvent struct {
	name  string
	apply func(s *lockState) bool
}

// newLockEvent returns an event that is enabled if the predicate holds.
func newLockEvent(name string, enabled func(s *lockState) bool, do func(s *lockState)) lockEvent {
	return lockEvent{name, func(s *lockState) bool {
		if !enabled(s) {
			return false
		}
		do(s)
		return true
	}}
}

func clientEvents() []lockEvent {
	return []lockEvent{
		newLockEvent("Ann requests the lock", func(s *lockState) bool { return !s.grantSent }, (*lockState).acquire),
		newLockEvent("her response will be lost", func(s *lockState) bool {
			return s.grantPending && !s.responseLost && spend(&s.budget.faults)
		}, func(s *lockState) { s.responseLost = true }),
		// With the rule enabled, she receives the cached response only after a renewal, which is the next event.
		newLockEvent("she receives the cached response", func(s *lockState) bool {
			return s.disabledRule == ruleRetriedGrant && s.responseLost && hasAnnLease(s.committed())
		}, func(s *lockState) { s.responseLost, s.annDeadline = false, s.now+s.holdTime() }),
		newLockEvent("she renews", func(s *lockState) bool {
			t, ok := s.clock.leases[annLease]
			return ok && !t.nonRenewable && spend(&s.budget.renewals)
		}, func(s *lockState) {
			t := s.clock.leases[annLease]
			s.clock.start(annLease, t, s.time())
			s.renewing, s.renewedAt = true, s.now
			s.ackedSeq = s.committed().Position().Seq
			needed := t.grantSeq > s.committed().Position().Seq || s.committed().LeaseTime(annLease).Unrenewed
			s.recordQueued = needed && !s.canSkipRecord()
		}),
		// The response depends only on the published state, even if the record was rejected or the epoch has ended.
		newLockEvent("the renewal is acknowledged", func(s *lockState) bool {
			state := s.committed()
			if s.disabledRule == ruleRenewalCommit {
				state = s.latest()
			}
			return s.renewing && hasAnnLease(s.committed()) && hasAnnLease(state) &&
				(state.CoversRenewal(annLease, s.ackedSeq) || s.canSkipRecord())
		}, func(s *lockState) {
			s.annDeadline = max(s.annDeadline, s.renewedAt+s.holdTime())
			s.renewing, s.renewedAt, s.ackedSeq = false, 0, 0
		}),
	}
}

func primaryEvents() []lockEvent {
	return []lockEvent{
		newLockEvent("600 ms pass", func(s *lockState) bool { return s.grantSent && spend(&s.budget.waits) }, func(s *lockState) {
			for range 3 {
				s.tick(maxLeaseStep)
			}
		}),
		newLockEvent("a backlog passes", func(s *lockState) bool { return s.grantSent && spend(&s.budget.backlogs) }, func(s *lockState) {
			for range protocol.BacklogTimeout / maxLeaseStep {
				s.tick(maxLeaseStep)
			}
		}),
		newLockEvent("a record is committed", func(s *lockState) bool { return !s.allCommitted() }, (*lockState).commit),
		newLockEvent("a checkpoint is written", func(s *lockState) bool {
			return s.latest().HasUnrenewedLease() && spend(&s.budget.checkpoints)
		}, (*lockState).checkpoint),
		newLockEvent("the renewal is recorded", func(s *lockState) bool { return s.recordQueued }, func(s *lockState) {
			s.recordQueued = false
			if s.latest().LeaseTime(annLease).Unrenewed {
				s.write(func(m *store.Map, pos protocol.Position) error {
					return m.ApplyRenewal(pos, store.AppendRenewal(nil, annLease))
				})
			}
		}),
		newLockEvent("the renewal record is rejected", func(s *lockState) bool {
			return s.recordQueued && spend(&s.budget.faults)
		}, func(s *lockState) { s.recordQueued = false }),
		newLockEvent("a batch that expires her lease is rejected", func(s *lockState) bool {
			return hasAnnLease(s.latest()) && spend(&s.budget.faults)
		}, func(s *lockState) {
			s.clock.remove(annLease)
			s.clock.rollBack(s.latest().Map(), []kv.LeaseID{annLease}, s.time())
			if l, t := s.latest().LeaseTime(annLease), s.clock.leases[annLease]; l.Started && s.disabledRule == ruleRollback {
				t.startedAt = l.Start
				s.clock.set(annLease, t)
			}
		}),
		newLockEvent("her lease expires, and Bob acquires the lock", func(s *lockState) bool {
			return s.allCommitted() && hasAnnLease(s.latest())
		}, func(s *lockState) {
			for t := s.clock.leases[annLease]; ; s.now += min(maxLeaseStep, t.lifetime()-(s.clock.elapsed-t.startedAt)) {
				s.tick(0)
				if len(s.clock.expired()) > 0 {
					break
				}
			}
			s.bobHasLock = true
		}),
	}
}

func epochEvents() []lockEvent {
	events := []lockEvent{
		// A quiesce whose checkpoint is rejected is equivalent to a failover with everything committed.
		newLockEvent("a switchover", func(s *lockState) bool {
			return s.latest().HasUnrenewedLease() && spend(&s.budget.epochs)
		}, func(s *lockState) {
			s.checkpoint()
			s.commitAll()
			s.beginEpoch(s.states, nil)
		}),
		// If a forced failover loses the grant itself, nothing protects Ann. A deposed primary acknowledges no renewal.
		newLockEvent("a forced failover that loses a record", func(s *lockState) bool {
			return hasAnnLease(s.states[0]) && spend(&s.budget.epochs)
		}, func(s *lockState) {
			fork := store.AppendFork(nil, kv.Empty)
			if s.disabledRule == ruleForcedFailover {
				fork = nil
			}
			s.renewing, s.renewedAt, s.ackedSeq = false, 0, 0
			s.beginEpoch([]*store.ReadView{s.states[0], s.states[0]}, fork)
			s.states = []*store.ReadView{s.latest(), s.latest()} // The next one needs its own fork.
		}),
	}
	for kept := range maxStates {
		events = append(events, newLockEvent(fmt.Sprintf("a failover that keeps %d more records", kept), func(s *lockState) bool {
			return s.grantSent && 2+kept <= len(s.states) && spend(&s.budget.epochs)
		}, func(s *lockState) { s.beginEpoch(s.states[:2+kept], nil) }))
	}
	return events
}

// lockKey is the part of a lockState that later events depend on.
type lockKey struct {
	lockVars
	elapsed      time.Duration
	countedUntil time.Time
	timer        leaseTimer
	rounds       [maxRounds]struct {
		at  time.Duration
		seq protocol.Seq
	}
	committed, last protocol.Seq
	states          [maxStates]struct {
		lease         store.LeaseTime
		elapsed       time.Duration
		coversRenewal bool
	}
}

func (l *lockState) key() lockKey {
	k := lockKey{
		lockVars: l.lockVars, elapsed: l.clock.elapsed, countedUntil: l.clock.countedUntil, timer: l.clock.leases[annLease],
		committed: l.committed().Position().Seq, last: l.latest().Position().Seq,
	}
	for i, r := range l.clock.rounds {
		k.rounds[i].at, k.rounds[i].seq = time.Duration(r.number), r.lastSeq
	}
	for i, s := range l.states {
		k.states[i].lease, k.states[i].elapsed = s.LeaseTime(annLease), s.LeaseClock()
		k.states[i].coversRenewal = s.CoversRenewal(annLease, l.ackedSeq)
	}
	return k
}

func (l *lockState) trace() string {
	var events []string
	for ; l.parent != nil; l = l.parent {
		events = append(events, l.event)
	}
	slices.Reverse(events)
	return strings.Join(events, "; ")
}

// exploreLock returns the shortest trace that leads to two holders, or "" if there is none. It also counts all states,
// and those in which Bob acquires the lock sooner than if the last epoch had restarted Ann's lease.
func exploreLock(t *testing.T, bounds lockBounds, disabledRule lockRule) (trace string, states, earlyExpiries int) {
	events := slices.Concat(clientEvents(), primaryEvents(), epochEvents())
	empty := store.NewMap().ReadView()
	initial := &lockState{budget: bounds, t: t, disabledRule: disabledRule}
	initial.beginEpoch([]*store.ReadView{empty, empty}, nil)
	queue := []*lockState{initial}
	seen := map[lockKey]bool{}
	for ; len(queue) > 0; queue = queue[1:] {
		from := queue[0]
		var s *lockState
		for _, e := range events {
			if s == nil {
				s = new(*from)
				s.parent, s.clock.leases, s.clock.rounds = from, maps.Clone(from.clock.leases), slices.Clone(from.clock.rounds)
				s.clock.deadlines = from.clock.deadlines.Copy()
			}
			s.event, s.budget = e.name, from.budget
			if !e.apply(s) {
				continue
			}
			switch k := s.key(); {
			case s.bobHasLock && s.now < s.annDeadline:
				return s.trace(), len(seen), earlyExpiries
			case s.bobHasLock && from.epoch > from.parent.epoch && s.now < from.now+annHoldTime:
				earlyExpiries++
			case !s.bobHasLock && !seen[k]:
				seen[k] = true
				queue = append(queue, s)
			}
			s = nil
		}
		from.states, from.clock = nil, leaseClock{} // A trace needs only the events.
	}
	return "", len(seen), earlyExpiries
}

// UNDERSTUDY_LOCK_BOUNDS overrides the bounds, for example "2 2 2 2 1", in the field order of lockBounds.
func TestLock_NeverHasTwoHolders(t *testing.T) {
	bounds := testsize.Choose(t,
		lockBounds{waits: 1, checkpoints: 1, renewals: 1, epochs: 1, faults: 1},
		lockBounds{waits: 2, checkpoints: 2, renewals: 1, epochs: 2, faults: 1})
	if text := os.Getenv("UNDERSTUDY_LOCK_BOUNDS"); text != "" {
		b := &bounds
		_, err := fmt.Sscan(text, &b.waits, &b.checkpoints, &b.renewals, &b.epochs, &b.faults)
		require.NoError(t, err)
	}
	trace, states, earlyExpiries := exploreLock(t, bounds, "")
	require.Empty(t, trace)
	require.Positive(t, earlyExpiries, "leases must carry over into the next epoch")
	t.Log(states, "states")
}

// Commits lag as far as an in-sync standby allows.
func TestLock_HasOneHolderUnderBacklog(t *testing.T) {
	bounds := testsize.Choose(t,
		lockBounds{backlogs: 1, checkpoints: 1, renewals: 1, epochs: 1},
		lockBounds{backlogs: 2, checkpoints: 1, renewals: 1, epochs: 2, faults: 1})
	trace, states, _ := exploreLock(t, bounds, "")
	require.Empty(t, trace)
	t.Log(states, "states")
}

func TestLock_NeedsEveryRule(t *testing.T) {
	testsize.FullOnly(t)
	for _, rule := range []lockRule{
		ruleAfterAck, ruleUpperBound, ruleMargin, ruleRenewalRecord, ruleRenewalCommit, ruleOwnEpoch, ruleRollback,
		ruleForcedFailover, ruleRetriedGrant, ruleReportedTTL,
	} {
		bounds := lockBounds{waits: 1, checkpoints: 2, renewals: 1, epochs: 1}
		if rule == ruleRollback || rule == ruleRetriedGrant {
			bounds.faults = 1
		}
		if rule == ruleUpperBound {
			bounds.waits = 2
		}
		trace, states, _ := exploreLock(t, bounds, rule)
		require.NotEmpty(t, trace, "not needed: %s", rule)
		t.Logf("without %q, after %d states: %s", rule, states, trace)
	}
}
