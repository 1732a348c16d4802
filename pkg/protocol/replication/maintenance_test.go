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

// heldOut returns a configuration of A in epoch 1 in which C is held out.
func heldOut(v protocol.Version, inSync ...protocol.UUID) protocol.MapConfig {
	r := rec(v, 1, of("A", 1), inSync...)
	r.HeldOut = []protocol.UUID{"C"}
	return r
}

func TestHeldOutStandbyIsRemovedAndNotAdded(t *testing.T) {
	s := primary(t, "A", "C")
	s.takes(heldOut(2, "A", "C"))
	require.Equal(t, "it is in maintenance", s.asksFor("A").Reason)
	s.takes(heldOut(3, "A"))
	s.answersFor(2, 5*time.Second)
	s.asksNothing()
	require.Equal(t, []protocol.UUID{"A"}, s.r.Primary().View(), "it follows, and does not count")
	s.takes(rec(4, 1, of("A", 1), "A"))
	s.answersFor(2, 100*ms)
	s.asksFor("A", "C")
}

// A standby is held out while it enters the view. It must leave the view at once.
// Otherwise the primary would request its addition and wait for it forever.
func TestHeldOutWhileEnteringLeavesTheView(t *testing.T) {
	for name, without := range map[string]func(v protocol.Version) protocol.MapConfig{
		"held out": func(v protocol.Version) protocol.MapConfig { return heldOut(v, "A") },
		"no member any more": func(v protocol.Version) protocol.MapConfig {
			r := rec(v, 1, of("A", 1), "A")
			r.Members = []protocol.UUID{"A", "B"}
			return r
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := primary(t, "A")
			s.appends(3)
			s.syncs()
			s.connects(2, "C")
			s.acks(2, 1)
			require.Equal(t, []protocol.UUID{"A", "C"}, s.r.Primary().View(), "it is behind, and entering")
			s.takes(without(2))
			require.Equal(t, []protocol.UUID{"A"}, s.r.Primary().View())
			s.acks(2, 4)
			s.passes(time.Second)
			s.asksNothing()
			s.writes(1)
			require.Equal(t, protocol.Seq(5), s.r.Commit())
		})
	}
}

// A standby is held out while its addition is requested. The registry refuses the
// addition, and the primary must give it up.
func TestAdditionSettlesWhenItIsHeldOut(t *testing.T) {
	c := registrytest.Born(t, "A")
	a := leads(c, 1)
	add := a.joins("C")
	c.Does(registrytest.Maintenance("C", true))
	c.Refuses(problem.StaleVersion, registry.Command{ChangeInSync: &add})
	a.takes(c.Record())
	a.answersFor(2, 5*time.Second)
	a.asksNothing()
	a.writes(1)
	require.Equal(t, a.r.Last().Seq, a.r.Commit())
	c.Does(registrytest.Maintenance("C", false))
	a.takes(c.Record())
	a.acks(2, a.r.Last().Seq)
	a.answersFor(2, 100*ms)
	commits(c, a, a.asksFor("A", "C"))
}

func TestStateOfAHeldOutReplica(t *testing.T) {
	s := replicaOf(t, of("C", 1), Saved{})
	s.takes(heldOut(2, "A", "C"))
	require.Equal(t, protocol.StateMaintenance, s.r.State())
	require.Equal(t, protocol.RoleStandby, s.r.Role(), "it follows")
	s.takes(heldOut(3, "A"))
	require.Equal(t, protocol.StateMaintenance, s.r.State())
	s.takes(rec(4, 1, of("A", 1), "A"))
	require.Equal(t, protocol.StateCatchingUp, s.r.State())
	p := primary(t, "A", "B")
	r := rec(2, 1, of("A", 1), "A", "B")
	r.HeldOut = []protocol.UUID{"A"}
	p.takes(r)
	require.Equal(t, protocol.StatePrimary, p.r.State(), "a primary serves until another does")
}

// An override promoted B, which lacks records that A had committed.
func TestHistoryLostByAnOverride(t *testing.T) {
	returns := func(change func(r *protocol.MapConfig)) error {
		s := replicaOf(t, of("A", 2), Saved{Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 5}, Commit: 4, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}})
		r := rec(7, 3, of("B", 1), "B")
		r.OverrideEpoch = 2
		change(&r)
		s.takes(r)
		_, err := s.r.Dialled(1)
		require.NoError(t, err)
		err = s.r.Welcomed(1, 3, 3)
		require.Equal(t, protocol.Seq(4), s.r.Commit(), "nothing is cut")
		require.Equal(t, protocol.Position{Epoch: 1, Seq: 5}, s.r.Last())
		require.ErrorIs(t, s.r.Accepts(1, 3), ErrOldConnection)
		return err
	}
	require.ErrorIs(t, returns(func(*protocol.MapConfig) {}), ErrHistoryLost)
	for name, change := range map[string]func(r *protocol.MapConfig){
		"without an override":          func(r *protocol.MapConfig) { r.OverrideEpoch = 0 },
		"an override of its own past":  func(r *protocol.MapConfig) { r.OverrideEpoch = 1 },
		"a replica of the in-sync set": func(r *protocol.MapConfig) { r.InSync = []protocol.UUID{"A", "B"} },
	} {
		err := returns(change)
		require.ErrorIs(t, err, ErrWouldUndo, name)
		require.NotErrorIs(t, err, ErrHistoryLost, name)
	}
}

// After the override, A has only records that it does not know to be committed. They
// are cut off as usual, after a copy was saved.
func TestOverrideThatUndoesNothingKnown(t *testing.T) {
	s := replicaOf(t, of("A", 2), Saved{Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 5}, Commit: 3, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}})
	r := rec(7, 2, of("B", 1), "B")
	r.OverrideEpoch = 2
	s.takes(r)
	_, err := s.r.Dialled(1)
	require.NoError(t, err)
	require.NoError(t, s.r.Welcomed(1, 2, 3))
}
