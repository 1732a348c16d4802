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

// A requests the addition of B on v1, gets no answer, and requests the addition of C on
// v1. If only C is in the view now, A acknowledges w when C has it. Then the first
// request is accepted.
func TestHoleTwoAdditionsOnOneVersion(t *testing.T) {
	c := registrytest.Born(t, "A")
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
	require.ElementsMatch(t, []protocol.UUID{"A", "B", "C"}, a.r.Primary().View())
	require.Equal(t, protocol.Seq(1), a.r.Commit(), "B may be in the set by now, without the write")
	c.Does(registry.Command{ChangeInSync: &addB})
	c.Refuses(problem.StaleVersion, registry.Command{ChangeInSync: &addC})
	a.takes(c.Record())
	require.Equal(t, protocol.Seq(1), a.r.Commit())
}

// The answer to a standby's handshake, "cut to 3", is delayed. On a newer connection
// the standby has acknowledged 4 and 5 meanwhile, and they are committed.
func TestHoleLateAnswerToAHandshake(t *testing.T) {
	s := replicaOf(t, of("A", 1), Saved{Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 5}, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}})
	s.takes(rec(5, 2, of("B", 1), "A", "B"))
	_, err := s.r.Dialled(1)
	require.NoError(t, err)
	_, err = s.r.Dialled(2)
	require.NoError(t, err)
	require.NoError(t, s.r.Welcomed(2, 2, 3))
	s.r.CutTo(3)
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
	a.takes(rec(2, 2, of("B", 1), "A", "B"))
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
	a.r.CutTo(1)
	a.r.Appended(protocol.Position{Epoch: 2, Seq: 2}, a.now)
	a.syncs()
	require.Equal(t, protocol.Seq(2), a.r.Commit())
	require.Equal(t, protocol.Position{Epoch: 2, Seq: 2}, a.r.Last())
}

// A connection breaks with an unanswered confirm, and returns at once. If the round is
// not sent again, reads wait until the healthy standby is removed.
func TestHoleConfirmLostWithItsConnection(t *testing.T) {
	s := primary(t, "A", "B")
	n := s.r.Primary().NextConfirm(s.now)
	s.passes(400 * ms)
	s.breaks(1)
	s.passes(20 * ms)
	s.connects(7, "B")
	require.Equal(t, n, s.r.Primary().ConfirmNumber(), "it is sent again on the new connection")
	s.acks(7, 1)
	s.passes(490 * ms)
	s.asksNothing()
	s.r.Primary().Confirmed(7, 1, n, s.now)
	s.passes(time.Second)
	s.asksNothing()
	require.True(t, s.r.Primary().ConfirmDue(s.now))
}

// A mark that is never cleared would keep a replica out of the set forever.
func TestHoleMarksThatNeverEnd(t *testing.T) {
	c := registrytest.Born(t, "A", "B")
	a := leads(c, 1)
	a.connects(1, "B")
	a.acks(1, 1)
	c.Does(registrytest.Maintenance("B", true))
	a.takes(c.Record())
	commits(c, a, a.asksFor("A"))
	require.Empty(t, c.Record().Leaving, "the mark goes with the removal")
	c.Does(registrytest.Maintenance("B", false))
	a.takes(c.Record())
	a.answersFor(1, 1100*ms)
	commits(c, a, a.asksFor("A", "B"))

	// A was down at a promotion, and returns.
	c.Does(registrytest.Register("A", 2))
	c.Does(registrytest.Promote(c.Version(), of("A", 2), "B"))
	a = replicaOf(t, of("A", 2), Saved{Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 1}, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}})
	a.takes(c.Record())
	commits(c, a, a.asksFor("A"))
	require.Empty(t, c.Record().Down, "the mark goes with the removal")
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
	c := registrytest.Born(t, "A")
	a := leads(c, 1)
	add := a.joins("B")
	a.writes(1)
	a.passes(450 * ms)
	require.Equal(t, []protocol.UUID{"A", "B"}, a.r.Primary().View())
	require.Equal(t, protocol.Seq(1), a.r.Commit())
	c.Does(registry.Command{ChangeInSync: &add})
	c.Does(registrytest.Promote(c.Version(), of("B", 1), "A"))
}
