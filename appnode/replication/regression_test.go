package replication

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// Each test in this file replays a sequence of events in which a draft of the protocol lost an acknowledged write,
// forked the history, or blocked forever. The tests use real replicas and a real registry.

// newPrimary returns the replica of c's current primary, with records up to seq and no connections.
func newPrimary(c *registrytest.Cluster, seq protocol.Seq) *fixture {
	c.T.Helper()
	cfg := c.Config()
	s := newFixture(c.T, cfg.Primary, PersistentState{})
	s.applyConfig(cfg)
	s.write(int(seq))
	s.executed = nil
	return s
}

// commitChange applies ch to the registry and passes the new configuration to the primary.
func commitChange(c *registrytest.Cluster, s *fixture, ch protocol.ChangeInSync) {
	c.T.Helper()
	c.MustApply(registry.Command{ChangeInSync: &ch})
	s.applyConfig(c.Config())
}

// A adds B, removes it again, and acknowledges a write alone. If a delayed duplicate of the addition were accepted, B
// could be promoted without the write.
func TestRegression_DelayedAddition(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A")
	a := newPrimary(c, 1)
	add := a.catchUp("B")
	commitChange(c, a, add)
	a.disconnect(1)
	a.advance(60 * ms)
	commitChange(c, a, a.requireProposed("A"))
	a.write(1)
	require.Equal(t, protocol.Seq(2), a.r.Commit())
	c.RequireRejected(problem.StaleVersion, registry.Command{ChangeInSync: &add})
	c.RequireRejected(problem.WouldLoseData, registrytest.Promote(c.Version(), replicaID("B", 1)))
}

// The monitor decides to promote B. Before the promotion arrives, A removes B and acknowledges a write alone.
func TestRegression_StalePromotion(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	promotion := registrytest.Promote(c.Version(), replicaID("B", 1), "A")
	a := newPrimary(c, 1)
	a.connect(1, "B")
	a.ack(1, 1)
	a.disconnect(1)
	a.advance(60 * ms)
	commitChange(c, a, a.requireProposed("A"))
	a.write(1)
	require.Equal(t, protocol.Seq(2), a.r.Commit())
	c.RequireRejected(problem.StaleVersion, promotion)
}

// A proposes adding B, gets no response, and drops B from its maximal in-sync set. The registry's set lacks B, so there
// appears to be nothing to remove. A acknowledges a write, and then the addition is accepted.
func TestRegression_ForgottenPendingAddition(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A")
	a := newPrimary(c, 1)
	add := a.catchUp("B")
	a.disconnect(1)
	a.write(1)
	a.advance(10 * time.Second)
	require.Equal(t, protocol.Seq(1), a.r.Commit(), "B may be in the set by now, without the write")
	c.MustApply(registry.Command{ChangeInSync: &add})
	c.MustApply(registrytest.Promote(c.Version(), replicaID("B", 1), "A"))
	require.Equal(t, protocol.Seq(1), a.r.Commit())
}

// B is added although it lacks committed records.
func TestRegression_AdditionBelowCommitSeq(t *testing.T) {
	a := newPrimary(registrytest.Bootstrapped(t, "A"), 5)
	require.Equal(t, protocol.Seq(5), a.r.Commit())
	a.connect(1, "B")
	for seq := protocol.Seq(1); seq < 5; seq++ {
		a.ack(1, seq)
		a.requireNoProposal()
	}
	a.ack(1, 5)
	a.requireProposed("A", "B")
}

// A restarts and is promoted to epoch 2 without knowing what was committed. It adds the lagging C before its
// epoch-start commits. C is then promoted without writes that A acknowledged in epoch 1.
func TestRegression_AdditionBeforeEpochStartCommits(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(registrytest.Register("A", 2))
	c.MustApply(registrytest.Promote(c.Version(), replicaID("A", 2)))
	a := newFixture(t, replicaID("A", 2), PersistentState{
		Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 5}, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}},
	})
	a.applyConfig(c.Config())
	require.Zero(t, a.r.Commit())
	a.write(1) // 2.6
	a.connect(2, "C")
	a.ack(2, 3)
	a.advance(400 * ms)
	a.requireNoProposal()
	require.Equal(t, []protocol.UUID{"A", "B"}, a.r.Primary().MaximalSet())
	a.connect(1, "B")
	a.ack(1, 6)
	require.True(t, a.r.Serving())
	a.ack(2, 5) // all of epoch 1, but not the start of epoch 2
	a.requireNoProposal()
	a.ack(2, 6)
	a.requireProposed("A", "B", "C")
}

// B is in sync, loses its disk, and returns empty under the same name. If it inherited B's place in the set, it could
// be promoted.
func TestRegression_InSyncSetKeyedByName(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(registrytest.RegisterAs("B", "B2", 1))
	a := newPrimary(c, 2)
	a.connect(5, "B2")
	a.ack(5, 2)
	require.Zero(t, a.r.Commit(), "B is in the set and has acknowledged nothing")
	b := newFixture(t, replicaID("B2", 1), PersistentState{})
	b.applyConfig(c.Config())
	require.Equal(t, protocol.StateCatchingUp, b.r.State())
	c.RequireRejected(problem.WouldLoseData, registrytest.Promote(c.Version(), replicaID("B2", 1)))
}

// A sends w1 at 1.2 to B and crashes before syncing it. After the restart, A sees that it is the primary of epoch 1 and
// writes w2 at 1.2.
func TestRegression_EpochReusedAfterRestart(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	for name, saved := range map[string]PersistentState{
		"with its epoch-start":    {Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 1}, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}},
		"without its epoch-start": {Accepted: 1},
	} {
		t.Run(name, func(t *testing.T) {
			a := newFixture(t, replicaID("A", 2), saved)
			a.applyConfig(c.Config())
			require.Equal(t, protocol.RoleNone, a.r.Role())
			require.NotContains(t, a.kinds(), EffectBeginPrimary)
			require.Equal(t, problem.NotPrimary, a.hello(1, Hello{UUID: "B", Epoch: 1}).Rejected)
		})
	}
}

// B has been added, but a delayed configuration without B makes A drop it. A acknowledges a write alone, and B is
// promoted.
func TestRegression_DelayedOlderConfig(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A")
	a := newPrimary(c, 1)
	old := c.Config()
	commitChange(c, a, a.catchUp("B"))
	a.write(1)
	a.requireIgnored(old)
	require.Equal(t, []protocol.UUID{"A", "B"}, a.r.Primary().MaximalSet())
	require.Equal(t, protocol.Seq(1), a.r.Commit())
	a.ack(1, 2)
	require.Equal(t, protocol.Seq(2), a.r.Commit())
}

// A reports a position in its old journal. The new primary B mistakes it for an acknowledgement of its own records and
// commits its epoch-start.
func TestRegression_AckFromDivergentHistory(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(registrytest.Promote(c.Version(), replicaID("B", 1)))
	b := newFixture(t, replicaID("B", 1), PersistentState{
		Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 1}, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}},
	})
	b.applyConfig(c.Config())
	b.write(1) // 2.2; A has 1.2
	response := b.hello(1, Hello{UUID: "A", Incarnation: incarnation(1), Epoch: 2, Last: 2, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}})
	require.Equal(t, HelloResponse{Epoch: 2, CommonEnd: 1}, response)
	b.r.Primary().HandleAck(1, 1, Ack{Seq: 2}, b.now) // a delayed acknowledgement from epoch 1
	require.Zero(t, b.r.Commit())
	b.ack(1, 1)
	require.False(t, b.r.Serving())
	b.ack(1, 2)
	require.True(t, b.r.Serving())
}

// A becomes B's standby and reports a record that it has not synced, so B commits it. A then crashes and is promoted
// without the record.
func TestRegression_HandshakeBeforeSync(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	a := newPrimary(c, 1)
	a.appendRecords(1)
	c.MustApply(registrytest.Promote(c.Version(), replicaID("B", 1)))
	a.holdEffects = true
	a.applyConfig(c.Config())
	require.Panics(t, func() { a.r.CompleteRoleChange(2, a.now) }, "the journal must be synced before a role ends")
	a.sync()
	a.runEffects()
	hello, err := a.r.StartHandshake(1)
	require.NoError(t, err)
	require.Equal(t, protocol.Seq(2), hello.Last)

	// On a stream, records are acknowledged only after the sync.
	require.NoError(t, a.r.HandleHelloResponse(1, 2, 2))
	a.r.OnAppend(protocol.Position{Epoch: 2, Seq: 3}, a.now)
	hello, err = a.r.StartHandshake(2)
	require.NoError(t, err)
	require.Equal(t, protocol.Seq(2), hello.Last)
}

// A replica must ignore configurations with a lower epoch, such as those from a registry that replaced a lost one.
func TestRegression_ConfigFromLostRegistry(t *testing.T) {
	n := newFixture(t, replicaID("B", 1), PersistentState{Accepted: 3})
	n.requireIgnored(newConfig(99, 1, replicaID("A", 1), "A"))
}

// A proposes adding B at v1, gets no response, and proposes adding C at v1. If the maximal in-sync set then contained
// only C, A would acknowledge a write that B lacks, and the first proposal could still be accepted.
func TestRegression_TwoAdditionsOnOneVersion(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A")
	a := newPrimary(c, 1)
	addB := a.catchUp("B")
	a.disconnect(1)
	a.executed = nil
	a.connect(2, "C")
	a.ack(2, 1)
	addC := a.requireProposed("A", "C")
	require.Equal(t, addB.Version, addC.Version)
	a.write(1)
	a.ack(2, 2)
	require.ElementsMatch(t, []protocol.UUID{"A", "B", "C"}, a.r.Primary().MaximalSet())
	require.Equal(t, protocol.Seq(1), a.r.Commit(), "B may be in the set by now, without the write")
	c.MustApply(registry.Command{ChangeInSync: &addB})
	c.RequireRejected(problem.StaleVersion, registry.Command{ChangeInSync: &addC})
	a.applyConfig(c.Config())
	require.Equal(t, protocol.Seq(1), a.r.Commit())
}

// A handshake response, "truncate to 3", is delayed. In the meantime the standby has acknowledged 4 and 5 on a newer
// connection, and they are committed.
func TestRegression_DelayedHandshakeResponse(t *testing.T) {
	s := newFixture(t, replicaID("A", 1), PersistentState{
		Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 5}, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}},
	})
	s.applyConfig(newConfig(5, 2, replicaID("B", 1), "A", "B"))
	_, err := s.r.StartHandshake(1)
	require.NoError(t, err)
	_, err = s.r.StartHandshake(2)
	require.NoError(t, err)
	require.NoError(t, s.r.HandleHelloResponse(2, 2, 3))
	s.r.TruncateTo(3)
	s.r.OnAppendBatch(protocol.Position{Epoch: 2, Seq: 5}, s.now)
	s.sync()
	require.ErrorIs(t, s.r.HandleHelloResponse(1, 2, 3), ErrStaleConnection)
	require.ErrorIs(t, s.r.CheckStream(1, 2), ErrStaleConnection)
	require.ErrorIs(t, s.r.HandleCommit(1, 2, 5), ErrStaleConnection)
	require.NoError(t, s.r.CheckStream(2, 2))
}

// A client waits for write w at 1.2 on A. B is promoted without w, and its epoch-start is 2.2. As a standby, A learns
// that seq 2 is committed and reports success for w.
func TestRegression_WriterOutlivesLeadership(t *testing.T) {
	a := servingPrimary(t, "A", "B")
	a.write(1)
	a.holdEffects = true
	a.applyConfig(newConfig(2, 2, replicaID("B", 1), "A", "B"))
	require.False(t, a.r.Serving(), "serving must stop as soon as epoch 2 is known")
	a.r.Primary().HandleAck(1, 1, Ack{Seq: 2}, a.now)
	require.Equal(t, protocol.Seq(1), a.r.Commit())
	a.runEffects()
	require.Equal(t, EffectEndRole, a.executed[0].Kind, "pending writes must fail before A becomes a standby")
	_, err := a.r.StartHandshake(3)
	require.NoError(t, err)
	require.NoError(t, a.r.HandleHelloResponse(3, 2, 1))
	require.NoError(t, a.r.HandleCommit(3, 2, 2))
	require.Equal(t, protocol.Seq(1), a.r.Commit(), "1.2 is not the committed record")
	a.r.TruncateTo(1)
	a.r.OnAppend(protocol.Position{Epoch: 2, Seq: 2}, a.now)
	a.sync()
	require.Equal(t, protocol.Seq(2), a.r.Commit())
	require.Equal(t, protocol.Position{Epoch: 2, Seq: 2}, a.r.Last())
}

// A connection breaks during a read-index round and is immediately re-established. Unless the round is resent, reads
// block until the healthy standby is removed.
func TestRegression_RoundLostWithConnection(t *testing.T) {
	s := servingPrimary(t, "A", "B")
	n := s.r.Primary().BeginRound(s.now)
	s.advance(400 * ms)
	s.disconnect(1)
	s.advance(20 * ms)
	s.connect(7, "B")
	require.Equal(t, n, s.r.Primary().LatestRound(), "the round is resent on the new connection")
	s.ack(7, 1)
	s.advance(490 * ms)
	s.requireNoProposal()
	s.r.Primary().HandleRoundAck(7, 1, n)
	s.advance(time.Second)
	s.requireNoProposal()
	require.True(t, s.r.Primary().KeepaliveDue(s.now))
}

// A mark that is never cleared would keep a replica out of the set forever.
func TestRegression_MarksNeverCleared(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	a := newPrimary(c, 1)
	a.connect(1, "B")
	a.ack(1, 1)
	c.MustApply(registrytest.Maintenance("B", true))
	a.applyConfig(c.Config())
	commitChange(c, a, a.requireProposed("A"))
	require.Empty(t, c.Config().Leaving, "removal clears the mark")
	c.MustApply(registrytest.Maintenance("B", false))
	a.applyConfig(c.Config())
	a.respondFor(1, 1100*ms)
	commitChange(c, a, a.requireProposed("A", "B"))

	// A was marked down by a promotion, and returns.
	c.MustApply(registrytest.Register("A", 2))
	c.MustApply(registrytest.Promote(c.Version(), replicaID("A", 2), "B"))
	a = newFixture(t, replicaID("A", 2), PersistentState{
		Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 1}, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}},
	})
	a.applyConfig(c.Config())
	commitChange(c, a, a.requireProposed("A"))
	require.Empty(t, c.Config().Down, "removal clears the mark")
	a.write(1)
	a.connect(1, "B")
	a.respondFor(1, 1100*ms)
	commitChange(c, a, a.requireProposed("A", "B"))
	a.respondFor(1, time.Second)
	a.requireNoProposal()
}

// The timeout for entering the maximal in-sync set must stop once the addition is proposed. Otherwise B drops out, A
// acknowledges a write alone, and the addition is accepted.
func TestRegression_EnteringTimeoutAfterRequest(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A")
	a := newPrimary(c, 1)
	add := a.catchUp("B")
	a.write(1)
	a.advance(450 * ms)
	require.Equal(t, []protocol.UUID{"A", "B"}, a.r.Primary().MaximalSet())
	require.Equal(t, protocol.Seq(1), a.r.Commit())
	c.MustApply(registry.Command{ChangeInSync: &add})
	c.MustApply(registrytest.Promote(c.Version(), replicaID("B", 1), "A"))
}
