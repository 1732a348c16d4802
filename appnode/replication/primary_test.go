package replication

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
)

func TestCommit_IsMinimumOfMaximalSet(t *testing.T) {
	s := servingPrimary(t, "A", "B", "C")
	s.write(4) // 1.2 to 1.5
	require.Equal(t, protocol.Seq(1), s.r.Commit())
	s.ack(1, 5)
	require.Equal(t, protocol.Seq(1), s.r.Commit(), "C has not acknowledged")
	s.ack(2, 3)
	require.Equal(t, protocol.Seq(3), s.r.Commit())
	s.ack(2, 2) // a lower ack is ignored
	require.Equal(t, protocol.Seq(3), s.r.Commit())
	s.appendRecords(1)
	s.ack(1, 6)
	s.ack(2, 6)
	require.Equal(t, protocol.Seq(5), s.r.Commit(), "the primary has not synced")
	s.sync()
	require.Equal(t, protocol.Seq(6), s.r.Commit())
	require.Equal(t, 3, s.r.Primary().MaximalSetSize())
}

func TestCommit_IsMonotonic(t *testing.T) {
	s := servingPrimary(t, "A", "B")
	s.write(4)
	s.ack(1, 5)
	s.connect(7, "B") // nothing is acknowledged on a new connection
	require.Equal(t, protocol.Seq(5), s.r.Commit())
	s.write(1)
	s.ack(7, 3)
	require.Equal(t, protocol.Seq(5), s.r.Commit())
	s.catchUp("C")
	s.applyConfig(newConfig(2, 1, replicaID("A", 1), "A", "B", "C")) // in the configuration, but never connected
	require.Equal(t, protocol.Seq(5), s.r.Commit())
	s.ack(7, 6)
	require.Equal(t, protocol.Seq(6), s.r.Commit())
}

func TestPrimary_ServesOnlyAfterEpochStartCommits(t *testing.T) {
	s := newFixture(t, replicaID("A", 2), PersistentState{
		Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 5}, Commit: 3,
		Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}},
	})
	s.applyConfig(newConfig(4, 2, replicaID("A", 2), "A", "B"))
	s.appendRecords(1) // the epoch-start, 2.6
	s.connect(1, "B")
	s.ack(1, 5)
	require.False(t, s.r.Serving())
	s.ack(1, 6)
	require.Equal(t, protocol.Seq(5), s.r.Commit(), "the primary has not synced")
	require.False(t, s.r.Serving())
	s.kinds()
	s.sync()
	require.Equal(t, protocol.Seq(6), s.r.Commit())
	require.True(t, s.r.Serving())
	require.Equal(t, []EffectKind{EffectServe}, s.kinds())
	s.write(1)
	require.Empty(t, s.kinds(), "it is reported once")
}

func TestMaximalSet_IncludesUnconnectedInSyncReplicas(t *testing.T) {
	s := newFixture(t, replicaID("A", 1), PersistentState{})
	s.applyConfig(newConfig(1, 1, replicaID("A", 1), "A", "B"))
	s.write(1)
	require.ElementsMatch(t, []protocol.UUID{"A", "B"}, s.r.Primary().MaximalSet())
	require.Zero(t, s.r.Commit())
	s.applyConfig(newConfig(2, 1, replicaID("A", 1), "A", "B", "C")) // in the configuration, never seen
	require.ElementsMatch(t, []protocol.UUID{"A", "B", "C"}, s.r.Primary().MaximalSet())
	s.connect(1, "B")
	s.ack(1, 1)
	require.Zero(t, s.r.Commit())
}

func TestHandleAck_IgnoresStaleAcks(t *testing.T) {
	for name, ack := range map[string]func(s *fixture){
		"on a connection that was replaced":   func(s *fixture) { s.connect(7, "B"); s.ack(1, 2) },
		"on a connection that has closed":     func(s *fixture) { s.disconnect(1); s.ack(1, 2) },
		"on a connection without a handshake": func(s *fixture) { s.ack(9, 2) },
		"on no connection":                    func(s *fixture) { s.disconnect(1); s.ack(0, 2) },
		"of an earlier epoch":                 func(s *fixture) { s.r.Primary().HandleAck(1, 0, Ack{Seq: 2}, s.now) },
		"of a later epoch":                    func(s *fixture) { s.r.Primary().HandleAck(1, 2, Ack{Seq: 2}, s.now) },
		"position claimed in a handshake": func(s *fixture) {
			s.hello(7, Hello{UUID: "B", Epoch: 1, Last: 2, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}})
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := servingPrimary(t, "A", "B")
			s.write(1)
			ack(s)
			require.Equal(t, protocol.Seq(1), s.r.Commit())
		})
	}
	s := servingPrimary(t, "A", "B")
	require.Panics(t, func() { s.ack(1, 2) }, "ack beyond the journal's end")
}

// Acknowledgements received before a disconnect still count, because the records are on the standby's disk.
func TestHandleAck_SurvivesDisconnect(t *testing.T) {
	s := servingPrimary(t, "A", "B")
	s.appendRecords(1)
	s.ack(1, 2)
	s.disconnect(1)
	s.sync()
	require.Equal(t, protocol.Seq(2), s.r.Commit())
}

func TestHello_RejectsInvalidPeers(t *testing.T) {
	newPrimaryFixture := func() *fixture {
		s := servingPrimary(t, "A", "B")
		out := newConfig(2, 1, replicaID("A", 1), "A", "B")
		out.Members = []protocol.UUID{"A", "B"}
		s.applyConfig(out)
		return s
	}
	standby := newFixture(t, replicaID("A", 1), PersistentState{})
	standby.applyConfig(newConfig(1, 1, replicaID("B", 1), "A", "B"))
	for _, c := range []struct {
		name string
		s    *fixture
		h    Hello
		code problem.Code
	}{
		{"by a standby", standby, Hello{UUID: "C", Epoch: 1}, problem.NotPrimary},
		{"of a later epoch", newPrimaryFixture(), Hello{UUID: "B", Epoch: 2}, problem.NotPrimary},
		{"of an earlier epoch", newPrimaryFixture(), Hello{UUID: "B", Epoch: 0}, problem.StaleVersion},
		{"from the primary itself", newPrimaryFixture(), Hello{UUID: "A", Epoch: 1}, problem.DuplicateNode},
		{"from a non-member", newPrimaryFixture(), Hello{UUID: "C", Epoch: 1}, problem.NotPrimary},
	} {
		t.Run(c.name, func(t *testing.T) { require.Equal(t, c.code, c.s.hello(5, c.h).Rejected) })
	}
	s := newPrimaryFixture()
	require.Equal(t, HelloResponse{Epoch: 1, CommonEnd: 1},
		s.hello(5, Hello{UUID: "B", Epoch: 1, Last: 1, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}}))
}

func TestHello_ReplacesOldConnection(t *testing.T) {
	s := servingPrimary(t, "A", "B")
	s.connect(7, "B")
	require.Equal(t, []Effect{{Kind: EffectDropPeer, Conn: 1, Peer: "B"}}, s.executed)
	s.executed = nil
	s.disconnect(1) // the old connection's close is reported late
	require.Empty(t, s.executed)
	s.write(1)
	s.ack(7, 2)
	require.Equal(t, protocol.Seq(2), s.r.Commit())
}

func TestPeers_ReportsStatus(t *testing.T) {
	s := servingPrimary(t, "A", "B")
	s.write(1)
	s.now = s.now.Add(30 * time.Millisecond)
	s.connect(2, "C")
	require.Equal(t, []PeerStatus{
		{UUID: "B", Connected: true, InMaximalSet: true, Durable: 1, Lag: 30 * time.Millisecond},
		{UUID: "C", Connected: true, Lag: 30 * time.Millisecond},
	}, s.r.Primary().Peers(s.now))
}

func TestReadRounds_RepeatWithinEpoch(t *testing.T) {
	s := servingPrimary(t, "A", "B")
	require.True(t, s.r.Primary().KeepaliveDue(s.now))
	require.Equal(t, uint64(1), s.r.Primary().BeginRound(s.now))
	require.False(t, s.r.Primary().KeepaliveDue(s.now.Add(449*time.Millisecond)), "the round is still unconfirmed")
	s.r.Primary().HandleRoundAck(1, 2, 1) // wrong epoch
	s.r.Primary().HandleRoundAck(9, 1, 1) // wrong connection
	require.False(t, s.r.Primary().KeepaliveDue(s.now.Add(449*time.Millisecond)))
	require.True(t, s.r.Primary().KeepaliveDue(s.now.Add(450*time.Millisecond)), "the other standbys need a new round")
	s.r.Primary().HandleRoundAck(1, 1, 1)
	require.False(t, s.r.Primary().KeepaliveDue(s.now.Add(89*time.Millisecond)))
	require.True(t, s.r.Primary().KeepaliveDue(s.now.Add(90*time.Millisecond)))
	require.Equal(t, uint64(2), s.r.Primary().BeginRound(s.now))
	require.Equal(t, uint64(2), s.r.Primary().LatestRound())

	s.applyConfig(newConfig(2, 2, replicaID("B", 1), "A", "B"))
	require.Zero(t, s.r.Primary().LatestRound())
	require.False(t, s.r.Primary().KeepaliveDue(s.now.Add(time.Hour)))
}

func TestReadRounds_OverlapAfterDelay(t *testing.T) {
	s := servingPrimary(t, "A", "B")
	p := s.r.Primary()
	require.EqualValues(t, 1, p.JoinRound(s.now))
	_, ok := p.NextRoundAt()
	require.False(t, ok, "no read is waiting")

	// On a fast link, the response starts the next round.
	require.EqualValues(t, 2, p.JoinRound(s.now))
	require.EqualValues(t, 2, p.JoinRound(s.now.Add(ms)))
	require.EqualValues(t, 1, p.LatestRound())
	s.now = s.now.Add(ms)
	p.HandleRoundAck(1, 1, 1)
	require.EqualValues(t, 1, p.EndRound(s.now))
	require.EqualValues(t, 2, p.LatestRound())

	// After a fast round, a slow one is attributed to load.
	require.EqualValues(t, 3, p.JoinRound(s.now.Add(100*ms)))
	require.EqualValues(t, 2, p.LatestRound())
	s.now = s.now.Add(fastLinkExpiry)
	p.EndRound(s.now)
	require.EqualValues(t, 3, p.LatestRound())

	// On a slow link, the delay starts the next round.
	require.EqualValues(t, 4, p.JoinRound(s.now))
	at, ok := p.NextRoundAt()
	require.True(t, ok)
	require.WithinRange(t, at, s.now.Add(2*ms), s.now.Add(3*ms))
	require.EqualValues(t, 1, p.EndRound(at))
	require.EqualValues(t, 4, p.LatestRound())
	p.HandleRoundAck(1, 1, 2)
	require.EqualValues(t, 2, p.EndRound(at))
}

func TestReadRounds_AreBounded(t *testing.T) {
	s := servingPrimary(t, "A", "B")
	p, limit := s.r.Primary(), uint64(DefaultLimits().MaxRounds)
	for range 2 * limit {
		s.now = s.now.Add(20 * ms)
		p.JoinRound(s.now)
		p.EndRound(s.now)
	}
	require.Equal(t, limit, p.LatestRound())
	_, ok := p.NextRoundAt()
	require.False(t, ok)
	p.HandleRoundAck(1, 1, 1)
	p.EndRound(s.now)
	require.Equal(t, limit+1, p.LatestRound())

	last := p.JoinRound(s.now)
	s.applyConfig(newConfig(2, 1, replicaID("A", 1), "A"))
	require.Equal(t, last, p.EndRound(s.now), "the removal of the standby releases all reads")
}

// A read arrives every 10 ms, so some round is always unconfirmed.
func TestReadRounds_TimeOutWhileOverlapping(t *testing.T) {
	s := servingPrimary(t, "A", "B")
	p := s.r.Primary()
	sent := make([]uint64, 44) // The standby responds after 450 ms.
	for i := range 200 {
		p.JoinRound(s.now)
		sent = append(sent, p.LatestRound())
		s.advance(10 * ms)
		p.HandleRoundAck(1, 1, sent[i])
		p.EndRound(s.now)
	}
	s.requireNoProposal()
	for range 50 {
		p.JoinRound(s.now)
		s.advance(10 * ms)
	}
	require.Equal(t, protocol.CauseOverdue, s.requireProposed("A").Cause)
}

// The first configuration with a higher epoch deposes the primary. Later messages from its standbys must have no
// effect.
func TestPrimary_IgnoresMessagesAfterDeposal(t *testing.T) {
	s := servingPrimary(t, "A", "B")
	s.write(1)
	s.holdEffects = true
	s.applyConfig(newConfig(2, 2, replicaID("B", 1), "A", "B"))
	for range 2 {
		s.r.Primary().HandleAck(1, 1, Ack{Seq: 2}, s.now)
		s.r.Primary().HandleRoundAck(1, 1, 1)
		s.r.Primary().HandleFault(1, 1, "disk_full", s.now)
		s.r.Primary().HandleDisconnect(1, s.now)
		require.Equal(t, problem.NotPrimary, s.r.Primary().HandleHello(9, Hello{UUID: "B", Epoch: 1}, s.now).Rejected)
		s.r.Tick(s.now.Add(time.Minute))
		require.Equal(t, protocol.Seq(1), s.r.Commit())
		require.False(t, s.r.Serving())
		s.runEffects()
	}
	require.Equal(t, []EffectKind{EffectEndRole, EffectPersistEpoch, EffectCompleteRoleChange, EffectBeginStandby}, s.kinds())
}

// registeredAddresses returns the registered address of each replica, overridden by others.
func registeredAddresses(others map[protocol.UUID]protocol.IncarnationAddress) map[protocol.UUID]protocol.IncarnationAddress {
	out := map[protocol.UUID]protocol.IncarnationAddress{}
	for u, at := range testAddresses([]protocol.UUID{"A", "B", "C"}) {
		out[u] = protocol.IncarnationAddress{Incarnation: incarnation(1), Address: at}
	}
	maps.Copy(out, others)
	return out
}

func TestHello_RequiresInSyncAddress(t *testing.T) {
	s := servingPrimary(t, "A", "B")
	s.write(1)
	s.ack(1, 2)
	upToDate := Hello{UUID: "B", Incarnation: incarnation(2), Epoch: 1, Last: 2, Boundaries: s.r.Boundaries()}

	s.r.SetRegistered(registeredAddresses(map[protocol.UUID]protocol.IncarnationAddress{"B": {Incarnation: incarnation(2), Address: "elsewhere:1"}}))
	a := s.r.Primary().HandleHello(7, upToDate, s.now)
	require.Equal(t, problem.DuplicateNode, a.Rejected)
	require.Empty(t, a.AddressToVerify, "the registry has its address")
	require.Contains(t, a.Why, "elsewhere:1")

	s.r.SetRegistered(registeredAddresses(nil))
	a = s.r.Primary().HandleHello(8, upToDate, s.now)
	require.Equal(t, problem.DuplicateNode, a.Rejected)
	require.Equal(t, "B:1", a.AddressToVerify, "it may have restarted there without registering yet")
	s.write(1)
	s.ack(1, 3)
	require.Equal(t, protocol.Seq(3), s.r.Commit(), "the in-sync process is still connected")

	upToDate.VerifiedAddress = "elsewhere:1"
	require.Equal(t, problem.DuplicateNode, s.r.Primary().HandleHello(8, upToDate, s.now).Rejected)
	upToDate.VerifiedAddress = "B:1"
	upToDate.Last = 3
	require.Empty(t, s.r.Primary().HandleHello(8, upToDate, s.now).Rejected)
	s.write(1)
	require.Equal(t, protocol.Seq(3), s.r.Commit())
	s.ack(8, 4)
	require.Equal(t, protocol.Seq(4), s.r.Commit())
}

func TestAddition_RequiresRegisteredProcess(t *testing.T) {
	s := servingPrimary(t, "A")
	hello := Hello{UUID: "B", Incarnation: incarnation(2), Epoch: 1}
	s.r.SetRegistered(registeredAddresses(nil))
	a := s.r.Primary().HandleHello(1, hello, s.now)
	require.Equal(t, problem.DuplicateNode, a.Rejected)
	require.Empty(t, a.AddressToVerify, "verifying the address would prove nothing")

	s.r.SetRegistered(registeredAddresses(map[protocol.UUID]protocol.IncarnationAddress{"B": {Incarnation: incarnation(2), Address: "elsewhere:1"}}))
	require.Empty(t, s.r.Primary().HandleHello(2, hello, s.now).Rejected)
	s.ack(2, 1)
	require.Equal(t, []protocol.ReplicaIncarnation{replicaID("B", 2)}, s.requireProposed("A", "B").Added)

	// Another process of B registers while the proposal is pending. The primary must replace it with a proposal without
	// B, and keep waiting for B until a new configuration arrives.
	s.r.SetRegistered(registeredAddresses(map[protocol.UUID]protocol.IncarnationAddress{"B": {Incarnation: incarnation(3), Address: "third:1"}}))
	s.advance(100 * ms)
	s.requireProposed("A")
	require.Equal(t, []protocol.UUID{"A", "B"}, s.r.Primary().MaximalSet())
	require.Equal(t, problem.DuplicateNode, s.r.Primary().HandleHello(3, Hello{UUID: "B", Incarnation: incarnation(3), Epoch: 1}, s.now).Rejected)
	s.applyConfig(newConfig(2, 1, replicaID("A", 1), "A"))
	require.Equal(t, []protocol.UUID{"A"}, s.r.Primary().MaximalSet())
	require.Empty(t, s.r.Primary().HandleHello(4, Hello{UUID: "B", Incarnation: incarnation(3), Epoch: 1}, s.now).Rejected)
}

// An in-sync directory is replaced by an older backup.
func TestOutdatedReplica_LeavesInSyncSet(t *testing.T) {
	s := servingPrimary(t, "A", "B")
	s.write(2)
	s.ack(1, 3)
	s.disconnect(1)
	s.r.SetRegistered(registeredAddresses(map[protocol.UUID]protocol.IncarnationAddress{"B": {Incarnation: incarnation(2), Address: "B:1"}}))
	require.Empty(t, s.hello(2, Hello{UUID: "B", Incarnation: incarnation(2), Epoch: 1, Last: 2, Boundaries: s.r.Boundaries()}).Rejected)
	require.Equal(t, protocol.CauseRolledBack, s.requireProposed("A").Cause)
	s.applyConfig(newConfig(2, 1, replicaID("A", 1), "A"))
	s.ack(2, 3)
	s.advance(DefaultLimits().MinBackoff)
	require.Equal(t, protocol.CauseCaughtUp, s.requireProposed("A", "B").Cause)
}

// A replica returns with fewer records while its addition is pending. The primary must replace the proposal with one
// that omits the replica.
func TestOutdatedReplica_IsNotAdded(t *testing.T) {
	s := servingPrimary(t, "A", "C")
	s.write(2)
	s.ack(2, 3)
	s.catchUp("B")
	s.disconnect(1)
	require.Empty(t, s.hello(3, Hello{UUID: "B", Incarnation: incarnation(2), Epoch: 1}).Rejected)
	s.requireProposed("A", "C")
	s.applyConfig(newConfig(2, 1, replicaID("A", 1), "A", "C"))
	s.ack(3, 3)
	s.advance(20 * ms)
	require.Equal(t, protocol.CauseCaughtUp, s.requireProposed("A", "B", "C").Cause)
}

func TestHandleAck_IgnoresOldAddressAfterMove(t *testing.T) {
	s := servingPrimary(t, "A", "B")
	s.write(1)
	s.ack(1, 2)
	moved := newConfig(2, 1, replicaID("A", 1), "A", "B")
	moved.Addresses["B"] = "elsewhere:1"
	s.applyConfig(moved)
	require.Contains(t, s.kinds(), EffectDropPeer)
	s.write(1)
	s.ack(1, 3)
	require.Equal(t, protocol.Seq(2), s.r.Commit())
}

func TestHello_RejectsOvertakenHandshake(t *testing.T) {
	s := servingPrimary(t, "A", "B")
	s.connect(5, "B")
	require.Equal(t, problem.StaleVersion, s.hello(4, Hello{UUID: "B", Incarnation: incarnation(1), Epoch: 1}).Rejected)
}

func TestAsyncStandby_DoesNotDelayWrites(t *testing.T) {
	s := servingPrimary(t, "A")
	r := newConfig(2, 1, replicaID("A", 1), "A")
	r.AsyncStandbys = []protocol.UUID{"F"}
	s.applyConfig(r)
	s.connect(connID("F"), "F")
	s.respondFor(connID("F"), time.Second)
	s.requireNoProposal()
	s.write(1)
	require.Equal(t, s.r.Last().Seq, s.r.Commit())
}

// tickSlack is how much later a primary that ticks only at its deadlines may react than one that ticks every
// millisecond.
const tickSlack = 130 * ms

// scriptedPrimary is a primary whose standbys follow a script. Tests run the same script against two of them, which
// differ only in how often they tick.
type scriptedPrimary struct {
	*fixture
	rng   *rand.Rand // used only by the script
	eager bool
	peers map[protocol.UUID]*scriptedStandby
	conns ConnID
	queue []scheduled
	ticks int
	armed time.Time // when the next tick is due
	// The process is suspended until suspendedUntil, and clients do not write until quiescedUntil.
	suspendedUntil, quiescedUntil time.Time
	actions                       []action
}

// scriptedStandby is a standby of a scriptedPrimary.
type scriptedStandby struct {
	conn         ConnID // 0 if disconnected
	lag          time.Duration
	stalledUntil time.Time // messages are held until this time
}

// action is an observable action of a primary.
type action struct {
	at          time.Time
	description string
}

func newScriptedPrimary(t *testing.T, seed uint64, eager bool) *scriptedPrimary {
	t.Helper()
	p := &scriptedPrimary{
		fixture: newFixture(t, replicaID("A", 1), PersistentState{}), rng: rand.New(rand.NewPCG(seed, 1)), eager: eager,
		peers: map[protocol.UUID]*scriptedStandby{"B": {}, "C": {}},
	}
	p.holdEffects = true
	p.r.ApplyConfig(newConfig(1, 1, replicaID("A", 1), "A"), p.now)
	p.recordEffects()
	p.write(1)
	p.recordEffects()
	for _, u := range []protocol.UUID{"B", "C"} {
		p.dial(u)
	}
	interval := []time.Duration{7 * ms, 40 * ms, 333 * ms, time.Hour}[p.rng.IntN(4)]
	p.after(interval, func() { p.appendEvery(interval) })
	return p
}

func (p *scriptedPrimary) after(d time.Duration, do func()) {
	p.queue = append(p.queue, scheduled{p.now.Add(d), do})
	slices.SortStableFunc(p.queue, func(a, b scheduled) int { return a.at.Compare(b.at) })
}

// run advances the clock, running the events and ticks that become due.
func (p *scriptedPrimary) run(duration time.Duration) {
	for end := p.now.Add(duration); p.now.Before(end); {
		tick := p.now.Truncate(ms).Add(ms)
		for len(p.queue) > 0 && p.queue[0].at.Before(tick) {
			h := p.queue[0]
			p.queue = p.queue[1:]
			if h.at.After(p.now) {
				p.now = h.at
			}
			if p.now.Before(p.suspendedUntil) {
				p.after(p.suspendedUntil.Sub(p.now)+ms/2, h.do)
				continue
			}
			h.do()
			if p.r.HasEffects() { // as in production, only effects cause an extra wakeup
				p.recordEffects()
				p.armed = p.r.NextTick()
			}
		}
		p.now = tick
		if p.now.Before(p.suspendedUntil) || (!p.eager && p.armed.After(p.now)) {
			continue
		}
		p.ticks++
		p.r.Tick(p.now)
		if p.r.Primary().KeepaliveDue(p.now) {
			p.confirmAll(p.r.Primary().BeginRound(p.now))
		}
		p.recordEffects()
		p.armed = p.r.NextTick()
	}
}

// recordEffects executes the pending effects and records them as actions.
func (p *scriptedPrimary) recordEffects() {
	for p.r.HasEffects() {
		for _, e := range slices.Clone(p.r.Effects()) {
			switch e.Kind {
			case EffectPersistEpoch:
				p.accepted = e.Epoch
			case EffectCompleteRoleChange:
				p.r.CompleteRoleChange(p.accepted, p.now)
			case EffectPropose:
				p.recordAction(fmt.Sprint("proposes ", e.Change.InSync, ": ", e.Change.Cause))
				p.after(3*ms, func() { p.apply(e.Change) })
			case EffectLog:
				p.recordAction(fmt.Sprint(e.Peer, ": ", e.Text))
			case EffectServe, EffectQuiesced, EffectResume:
				p.recordAction(fmt.Sprint("effect ", e.Kind))
			case EffectEndRole, EffectBeginPrimary, EffectBeginStandby, EffectDropPeer:
			}
		}
	}
}

// recordAction records an action, unless it repeats the previous one.
func (p *scriptedPrimary) recordAction(description string) {
	if n := len(p.actions); n == 0 || p.actions[n-1].description != description {
		p.actions = append(p.actions, action{p.now, description})
	}
}

func (p *scriptedPrimary) apply(c protocol.ChangeInSync) {
	if r := p.r.MapConfig(); c.Version == r.Version {
		r.Version++
		r.InSync, r.Addresses = c.InSync, testAddresses(c.InSync)
		p.r.ApplyConfig(r, p.now)
	}
}

// respond delivers a standby's message after its lag, unless its connection has changed by then.
func (p *scriptedPrimary) respond(u protocol.UUID, do func(c ConnID)) {
	b := p.peers[u]
	c := b.conn
	at := protocol.MaxTime(p.now.Add(b.lag), b.stalledUntil)
	p.after(at.Sub(p.now), func() {
		if c != 0 && b.conn == c {
			do(c)
		}
	})
}

func (p *scriptedPrimary) dial(u protocol.UUID) {
	b := p.peers[u]
	p.conns++
	b.conn = p.conns
	p.r.SetRegistered(map[protocol.UUID]protocol.IncarnationAddress{
		"B": {Incarnation: incarnation(1), Address: "B:1"}, "C": {Incarnation: incarnation(1), Address: "C:1"},
		"D": {Incarnation: incarnation(1), Address: "D:1"},
	})
	last := p.r.Commit()
	require.Empty(p.t,
		p.r.Primary().HandleHello(b.conn, Hello{
			UUID: u, Incarnation: incarnation(1), Epoch: 1, Last: last, Boundaries: p.r.Boundaries(),
		}, p.now).Rejected)
	p.acknowledge(u)
	p.confirm(u, p.r.Primary().LatestRound())
}

func (p *scriptedPrimary) acknowledge(u protocol.UUID) {
	seq := p.r.Last().Seq
	p.respond(u, func(c ConnID) { p.r.Primary().HandleAck(c, 1, Ack{Seq: seq}, p.now) })
}

func (p *scriptedPrimary) confirm(u protocol.UUID, n uint64) {
	p.respond(u, func(c ConnID) { p.r.Primary().HandleRoundAck(c, 1, n) })
}

func (p *scriptedPrimary) confirmAll(n uint64) {
	p.confirm("B", n)
	p.confirm("C", n)
}

func (p *scriptedPrimary) appendEvery(interval time.Duration) {
	p.after(interval, func() { p.appendEvery(interval) })
	if p.now.Before(p.quiescedUntil) {
		return
	}
	p.r.OnAppend(protocol.Position{Epoch: 1, Seq: p.r.Last().Seq + 1}, p.now)
	p.r.OnSync(p.r.Last().Seq, p.now)
	p.acknowledge("B")
	p.acknowledge("C")
}

// drawFault returns a random fault. Durations stay clear of the timeouts, so that a small delay cannot change the
// outcome.
func (p *scriptedPrimary) drawFault() func() {
	b := p.peers["B"]
	pick := func(choices ...time.Duration) time.Duration { return choices[p.rng.IntN(len(choices))] }
	switch p.rng.IntN(5) {
	case 0, 1:
		duration := pick(30*ms, 200*ms, 350*ms, 800*ms)
		return func() { b.stalledUntil = p.now.Add(duration) }
	case 2:
		downtime := pick(20*ms, 200*ms, 700*ms)
		return func() {
			p.r.Primary().HandleDisconnect(b.conn, p.now)
			b.conn = 0
			p.after(downtime, func() { p.dial("B") })
		}
	case 3:
		return func() {
			p.quiescedUntil = p.now.Add(DefaultLimits().QuiesceTimeout + tickSlack)
			_ = p.r.Primary().Quiesce(1, "C", p.now) // a rejection surfaces in the recorded actions
		}
	default:
		duration := pick(50*ms, 400*ms, 1300*ms)
		return func() { p.suspendedUntil = p.now.Add(duration) }
	}
}

// requireSameActions runs script against an eager and a lazy primary, and checks that they take the same actions within
// slack. It returns the lazy primary's actions and tick count.
func requireSameActions(t *testing.T, seed uint64, duration, slack time.Duration, script func(p *scriptedPrimary)) (actions []action, ticks int) {
	t.Helper()
	eager, lazy := newScriptedPrimary(t, seed, true), newScriptedPrimary(t, seed, false)
	descriptions := [2][]string{}
	for i, p := range []*scriptedPrimary{eager, lazy} {
		script(p)
		p.run(duration)
		for _, a := range p.actions {
			descriptions[i] = append(descriptions[i], a.description)
		}
	}
	require.Equal(t, descriptions[0], descriptions[1], "seed %d", seed)
	for i, a := range eager.actions {
		delay := lazy.actions[i].at.Sub(a.at)
		require.LessOrEqual(t, delay.Abs(), slack, "seed %d: %s", seed, a.description)
	}
	return lazy.actions, lazy.ticks
}

func TestNextTick_MatchesContinuousTicking(t *testing.T) {
	ticks, actionCount := 0, 0
	const runTime = 13 * time.Second
	seeds := testsize.Choose(t, 10, 30)
	for seed := range uint64(seeds) {
		actions, n := requireSameActions(t, seed, runTime, tickSlack, func(p *scriptedPrimary) {
			for at := time.Second; at < 9*time.Second; at += 2500 * ms {
				p.after(at+time.Duration(p.rng.IntN(1000))*ms+ms/2, p.drawFault())
			}
		})
		ticks, actionCount = ticks+n, actionCount+len(actions)
	}
	require.Greater(t, actionCount, 12*seeds, "insufficient coverage")
	require.Less(t, ticks, seeds*int(runTime/ms)/15, "deadlines save too few ticks")
	t.Logf("%d acts, %d of %d ticks", actionCount, ticks, seeds*int(runTime/ms))
}

// scheduled is a future event of a script.
type scheduled struct {
	at time.Time
	do func()
}
