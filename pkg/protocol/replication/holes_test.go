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

// Each test in this file is a sequence of events in which a draft of the protocol lost
// an acknowledged write, had two histories, or blocked forever. It runs with real
// replicas and a real registry, and fails if the mistake returns.

// leads returns the replica of the present primary as its leader, with records up to
// seq, and without connections.
func leads(c *registrytest.Cluster, seq protocol.Seq) *fixture {
	c.T.Helper()
	rec := c.Config()
	s := replicaOf(c.T, rec.Primary, Saved{})
	s.takes(rec)
	s.writes(int(seq))
	s.done = nil
	return s
}

// commits applies a request to the registry, and gives the new configuration to the
// primary.
func commits(c *registrytest.Cluster, s *fixture, ch protocol.ChangeInSync) {
	c.T.Helper()
	c.MustApply(registry.Command{ChangeInSync: &ch})
	s.takes(c.Config())
}

// A requests the addition of B, then its removal. Both are accepted, and A acknowledges
// a write alone. If a late copy of the addition is accepted, B can be promoted without
// the write.
func TestHoleLateAddition(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A")
	a := leads(c, 1)
	add := a.joins("B")
	commits(c, a, add)
	a.breaks(1)
	a.passes(60 * ms)
	commits(c, a, a.asksFor("A"))
	a.writes(1)
	require.Equal(t, protocol.Seq(2), a.r.Commit())
	c.Rejects(problem.StaleVersion, registry.Command{ChangeInSync: &add})
	c.Rejects(problem.WouldLoseData, registrytest.Promote(c.Version(), of("B", 1)))
}

// The monitor decides to promote B. A's removal of B is accepted, A acknowledges a
// write alone, and then the promotion arrives.
func TestHolePromotionDecidedEarlier(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	order := registrytest.Promote(c.Version(), of("B", 1), "A")
	a := leads(c, 1)
	a.connects(1, "B")
	a.acks(1, 1)
	a.breaks(1)
	a.passes(60 * ms)
	commits(c, a, a.asksFor("A"))
	a.writes(1)
	require.Equal(t, protocol.Seq(2), a.r.Commit())
	c.Rejects(problem.StaleVersion, order)
}

// A requests the addition of B, gets no answer, and drops B from its view. The registry
// does not have B in the set, so there seems to be nothing to remove. A acknowledges a
// write, and the addition is accepted.
func TestHolePendingAdditionIsForgotten(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A")
	a := leads(c, 1)
	add := a.joins("B")
	a.breaks(1)
	a.writes(1)
	a.passes(10 * time.Second)
	require.Equal(t, protocol.Seq(1), a.r.Commit(), "B may be in the set by now, without the write")
	c.MustApply(registry.Command{ChangeInSync: &add})
	c.MustApply(registrytest.Promote(c.Version(), of("B", 1), "A"))
	require.Equal(t, protocol.Seq(1), a.r.Commit())
}

// B is added although it lacks committed records.
func TestHoleAddedBelowTheCommitSeq(t *testing.T) {
	a := leads(registrytest.Bootstrapped(t, "A"), 5)
	require.Equal(t, protocol.Seq(5), a.r.Commit())
	a.connects(1, "B")
	for seq := protocol.Seq(1); seq < 5; seq++ {
		a.acks(1, seq)
		a.asksNothing()
	}
	a.acks(1, 5)
	a.asksFor("A", "B")
}

// A restarts and is promoted to epoch 2. It does not know what was committed. It adds
// C, which is behind, before its epoch-start is committed. C is promoted without what A
// had acknowledged in epoch 1.
func TestHoleAddedBeforeTheEpochStartIsCommitted(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(registrytest.Register("A", 2))
	c.MustApply(registrytest.Promote(c.Version(), of("A", 2)))
	a := replicaOf(t, of("A", 2), Saved{Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 5}, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}})
	a.takes(c.Config())
	require.Zero(t, a.r.Commit())
	a.writes(1) // 2.6
	a.connects(2, "C")
	a.acks(2, 3)
	a.passes(400 * ms)
	a.asksNothing()
	require.Equal(t, []protocol.UUID{"A", "B"}, a.r.Primary().MaximalSet())
	a.connects(1, "B")
	a.acks(1, 6)
	require.True(t, a.r.Serving())
	a.acks(2, 5) // all of epoch 1, but not the start of epoch 2
	a.asksNothing()
	a.acks(2, 6)
	a.asksFor("A", "B", "C")
}

// B is in sync, loses its disk, and returns empty under its name. If it takes B's place
// in the set, it can be promoted.
func TestHoleSetByName(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(registrytest.RegisterAs("B", "B2", 1))
	a := leads(c, 2)
	a.connects(5, "B2")
	a.acks(5, 2)
	require.Zero(t, a.r.Commit(), "B is in the set and has acknowledged nothing")
	b := replicaOf(t, of("B2", 1), Saved{})
	b.takes(c.Config())
	require.Equal(t, protocol.StateCatchingUp, b.r.State())
	c.Rejects(problem.WouldLoseData, registrytest.Promote(c.Version(), of("B2", 1)))
}

// A sends w1 at 1.2 to B, and crashes before its own disk has it. It restarts, sees
// that it is the primary of epoch 1, and writes w2 at 1.2.
func TestHoleEpochWithoutBoot(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	for name, saved := range map[string]Saved{
		"with its epoch-start":    {Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 1}, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}},
		"without its epoch-start": {Accepted: 1},
	} {
		t.Run(name, func(t *testing.T) {
			a := replicaOf(t, of("A", 2), saved)
			a.takes(c.Config())
			require.Equal(t, protocol.RoleNone, a.r.Role())
			require.NotContains(t, a.kinds(), EffectBeginPrimary)
			require.Equal(t, problem.NotPrimary, a.says(1, Hello{UUID: "B", Epoch: 1}).Rejected)
		})
	}
}

// The addition of B was accepted. A delayed configuration without B makes A drop B. A
// acknowledges a write alone, and B is promoted.
func TestHoleOlderRecord(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A")
	a := leads(c, 1)
	old := c.Config()
	commits(c, a, a.joins("B"))
	a.writes(1)
	a.ignores(old)
	require.Equal(t, []protocol.UUID{"A", "B"}, a.r.Primary().MaximalSet())
	require.Equal(t, protocol.Seq(1), a.r.Commit())
	a.acks(1, 2)
	require.Equal(t, protocol.Seq(2), a.r.Commit())
}

// A reports a position in its old journal. The new primary B takes it for an
// acknowledgement of its own records, and commits its epoch-start.
func TestHoleDurableOfAnotherHistory(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(registrytest.Promote(c.Version(), of("B", 1)))
	b := replicaOf(t, of("B", 1), Saved{Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 1}, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}})
	b.takes(c.Config())
	b.writes(1) // 2.2; A has 1.2
	response := b.says(1, Hello{UUID: "A", Incarnation: incarnation(1), Epoch: 2, Last: 2, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}})
	require.Equal(t, HelloResponse{Epoch: 2, CommonEnd: 1}, response)
	b.r.Primary().Acked(1, 1, Ack{Seq: 2}, b.now) // a delayed acknowledgement of epoch 1
	require.Zero(t, b.r.Commit())
	b.acks(1, 1)
	require.False(t, b.r.Serving())
	b.acks(1, 2)
	require.True(t, b.r.Serving())
}

// A has a record that is not on its disk yet. It joins B as a standby and reports the
// record, so B commits it. A crashes, and is promoted without the record.
func TestHoleHandshakeBeforeSync(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	a := leads(c, 1)
	a.appends(1)
	c.MustApply(registrytest.Promote(c.Version(), of("B", 1)))
	a.held = true
	a.takes(c.Config())
	require.Panics(t, func() { a.r.Settled(2, a.now) }, "a role ends with its tail on the disk")
	a.syncs()
	a.carryOut()
	hello, err := a.r.Dialled(1)
	require.NoError(t, err)
	require.Equal(t, protocol.Seq(2), hello.Last)

	// On a stream, records are acknowledged only after the sync.
	require.NoError(t, a.r.Welcomed(1, 2, 2))
	a.r.Appended(protocol.Position{Epoch: 2, Seq: 3}, a.now)
	hello, err = a.r.Dialled(2)
	require.NoError(t, err)
	require.Equal(t, protocol.Seq(2), hello.Last)
}

// The same, as a replica sees it.
func TestHoleReplicaLostRegistry(t *testing.T) {
	n := replicaOf(t, of("B", 1), Saved{Accepted: 3})
	n.ignores(configOf(99, 1, of("A", 1), "A"))
}

// A requests the addition of B on v1, gets no answer, and requests the addition of C on
// v1. If only C is in the view now, A acknowledges w when C has it. Then the first
// request is accepted.
func TestHoleTwoAdditionsOnOneVersion(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A")
	a := leads(c, 1)
	addB := a.joins("B")
	a.breaks(1)
	a.done = nil
	a.connects(2, "C")
	a.acks(2, 1)
	addC := a.asksFor("A", "C")
	require.Equal(t, addB.Version, addC.Version)
	a.writes(1)
	a.acks(2, 2)
	require.ElementsMatch(t, []protocol.UUID{"A", "B", "C"}, a.r.Primary().MaximalSet())
	require.Equal(t, protocol.Seq(1), a.r.Commit(), "B may be in the set by now, without the write")
	c.MustApply(registry.Command{ChangeInSync: &addB})
	c.Rejects(problem.StaleVersion, registry.Command{ChangeInSync: &addC})
	a.takes(c.Config())
	require.Equal(t, protocol.Seq(1), a.r.Commit())
}

// The answer to a standby's handshake, "cut to 3", is delayed. On a newer connection
// the standby has acknowledged 4 and 5 meanwhile, and they are committed.
func TestHoleLateAnswerToAHandshake(t *testing.T) {
	s := replicaOf(t, of("A", 1), Saved{Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 5}, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}})
	s.takes(configOf(5, 2, of("B", 1), "A", "B"))
	_, err := s.r.Dialled(1)
	require.NoError(t, err)
	_, err = s.r.Dialled(2)
	require.NoError(t, err)
	require.NoError(t, s.r.Welcomed(2, 2, 3))
	s.r.TruncateTo(3)
	s.r.AppendedTo(protocol.Position{Epoch: 2, Seq: 5}, s.now)
	s.syncs()
	require.ErrorIs(t, s.r.Welcomed(1, 2, 3), ErrOldConnection)
	require.ErrorIs(t, s.r.Accepts(1, 2), ErrOldConnection)
	require.ErrorIs(t, s.r.LearnCommit(1, 2, 5), ErrOldConnection)
	require.NoError(t, s.r.Accepts(2, 2))
}

// A client waits for w at 1.2 of A. B is promoted without w, and its epoch-start is
// 2.2. A follows, learns that seq 2 is committed, and reports success for w.
func TestHoleWriterOutlivesItsLeadership(t *testing.T) {
	a := primary(t, "A", "B")
	a.writes(1)
	a.held = true
	a.takes(configOf(2, 2, of("B", 1), "A", "B"))
	require.False(t, a.r.Serving(), "from the first word of epoch 2 on nothing of epoch 1 is answered")
	a.r.Primary().Acked(1, 1, Ack{Seq: 2}, a.now)
	require.Equal(t, protocol.Seq(1), a.r.Commit())
	a.carryOut()
	require.Equal(t, EffectEndRole, a.done[0].Kind, "the writers are told before A follows")
	_, err := a.r.Dialled(3)
	require.NoError(t, err)
	require.NoError(t, a.r.Welcomed(3, 2, 1))
	require.NoError(t, a.r.LearnCommit(3, 2, 2))
	require.Equal(t, protocol.Seq(1), a.r.Commit(), "1.2 is not what was committed")
	a.r.TruncateTo(1)
	a.r.Appended(protocol.Position{Epoch: 2, Seq: 2}, a.now)
	a.syncs()
	require.Equal(t, protocol.Seq(2), a.r.Commit())
	require.Equal(t, protocol.Position{Epoch: 2, Seq: 2}, a.r.Last())
}

// A connection breaks with an unanswered confirm, and returns at once. If the round is
// not sent again, reads wait until the healthy standby is removed.
func TestHoleConfirmLostWithItsConnection(t *testing.T) {
	s := primary(t, "A", "B")
	n := s.r.Primary().BeginRound(s.now)
	s.passes(400 * ms)
	s.breaks(1)
	s.passes(20 * ms)
	s.connects(7, "B")
	require.Equal(t, n, s.r.Primary().LatestRound(), "it is sent again on the new connection")
	s.acks(7, 1)
	s.passes(490 * ms)
	s.asksNothing()
	s.r.Primary().Confirmed(7, 1, n)
	s.passes(time.Second)
	s.asksNothing()
	require.True(t, s.r.Primary().ConfirmDue(s.now))
}

// A mark that is never cleared would keep a replica out of the set forever.
func TestHoleMarksThatNeverEnd(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	a := leads(c, 1)
	a.connects(1, "B")
	a.acks(1, 1)
	c.MustApply(registrytest.Maintenance("B", true))
	a.takes(c.Config())
	commits(c, a, a.asksFor("A"))
	require.Empty(t, c.Config().Leaving, "the mark goes with the removal")
	c.MustApply(registrytest.Maintenance("B", false))
	a.takes(c.Config())
	a.answersFor(1, 1100*ms)
	commits(c, a, a.asksFor("A", "B"))

	// A was down at a promotion, and returns.
	c.MustApply(registrytest.Register("A", 2))
	c.MustApply(registrytest.Promote(c.Version(), of("A", 2), "B"))
	a = replicaOf(t, of("A", 2), Saved{Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 1}, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}})
	a.takes(c.Config())
	commits(c, a, a.asksFor("A"))
	require.Empty(t, c.Config().Down, "the mark goes with the removal")
	a.writes(1)
	a.connects(1, "B")
	a.answersFor(1, 1100*ms)
	commits(c, a, a.asksFor("A", "B"))
	a.answersFor(1, time.Second)
	a.asksNothing()
}

// The time limit for entering the view must end when the addition is requested.
// Otherwise B leaves the view, A acknowledges a write, and the addition is accepted.
func TestHoleEnteringTimeRunsOn(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A")
	a := leads(c, 1)
	add := a.joins("B")
	a.writes(1)
	a.passes(450 * ms)
	require.Equal(t, []protocol.UUID{"A", "B"}, a.r.Primary().MaximalSet())
	require.Equal(t, protocol.Seq(1), a.r.Commit())
	c.MustApply(registry.Command{ChangeInSync: &add})
	c.MustApply(registrytest.Promote(c.Version(), of("B", 1), "A"))
}
