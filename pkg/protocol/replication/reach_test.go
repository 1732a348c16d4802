package replication

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

// A replica must reach every role that the monitor can assign, from every other role,
// also when the configuration arrives during another change.
func TestEveryAssignedRoleIsReachedFromEveryOther(t *testing.T) {
	type place struct {
		name string
		at   func(t *testing.T) *scene // replica A on version 10, epoch 3
	}
	settled := func(primary protocol.ReplicaBoot, inSync ...protocol.UUID) func(*testing.T) *scene {
		return func(t *testing.T) *scene {
			t.Helper()
			s := replicaOf(t, of("A", 1), Saved{Accepted: 2, Last: protocol.Position{Epoch: 2, Seq: 5}, Commit: 5, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}, {Epoch: 2, First: 4}}})
			s.takes(rec(10, 3, primary, inSync...))
			return s
		}
	}
	places := []place{
		{"just started", func(t *testing.T) *scene {
			t.Helper()
			return replicaOf(t, of("A", 1), Saved{Accepted: 3, Last: protocol.Position{Epoch: 2, Seq: 5}, Commit: 5, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}, {Epoch: 2, First: 4}}})
		}},
		{"serving primary", func(t *testing.T) *scene {
			t.Helper()
			s := settled(of("A", 1), "A")(t)
			s.writes(1)
			require.True(t, s.r.Serving())
			return s
		}},
		{"sealed primary", func(t *testing.T) *scene {
			t.Helper()
			s := settled(of("A", 1), "A", "B")(t)
			s.writes(1)
			s.connects(1, "B")
			s.acks(1, s.r.Last().Seq)
			s.seals("B")
			return s
		}},
		{"standby in maintenance", func(t *testing.T) *scene {
			t.Helper()
			s := settled(of("B", 1), "B")(t)
			r := rec(11, 3, of("B", 1), "B")
			r.HeldOut = []protocol.UUID{"A"}
			s.takes(r)
			return s
		}},
		{"primary that does not serve yet", settled(of("A", 1), "A", "B")},
		{"standby in sync", settled(of("B", 1), "A", "B")},
		{"standby that catches up", settled(of("B", 1), "B")},
		{"waiting for its own next epoch", settled(of("A", 0), "A")},
		{"spare", func(t *testing.T) *scene {
			t.Helper()
			s := settled(of("B", 1), "B")(t)
			r := rec(11, 3, of("B", 1), "B")
			r.Members = []protocol.UUID{"B", "C"}
			s.takes(r)
			return s
		}},
		{"in the middle of a change", func(t *testing.T) *scene {
			t.Helper()
			s := settled(of("B", 1), "A", "B")(t)
			s.held = true
			s.takes(rec(12, 3, of("A", 1), "A", "B"))
			s.held = false
			return s
		}},
	}
	assigned := []struct {
		name  string
		rec   func() protocol.MapConfig
		role  protocol.Role
		state protocol.State
	}{
		{"primary", func() protocol.MapConfig { return rec(20, 4, of("A", 1), "A", "B") }, protocol.RolePrimary, protocol.StateStarting},
		{"primary alone", func() protocol.MapConfig { return rec(20, 4, of("A", 1), "A") }, protocol.RolePrimary, protocol.StateStarting},
		{"standby", func() protocol.MapConfig { return rec(20, 4, of("C", 1), "A", "C") }, protocol.RoleStandby, protocol.StateStandby},
		{"catching-up", func() protocol.MapConfig { return rec(20, 4, of("C", 1), "C") }, protocol.RoleStandby, protocol.StateCatchingUp},
		{"out of the map", func() protocol.MapConfig {
			r := rec(20, 4, of("C", 1), "C")
			r.Members = []protocol.UUID{"B", "C"}
			return r
		}, protocol.RoleNone, protocol.StateSpare},
		{"maintenance", func() protocol.MapConfig {
			r := rec(20, 4, of("C", 1), "C")
			r.HeldOut = []protocol.UUID{"A"}
			return r
		}, protocol.RoleStandby, protocol.StateMaintenance},
		{"its own older boot", func() protocol.MapConfig { return rec(20, 4, of("A", 0), "A") }, protocol.RoleNone, protocol.StateStarting},
	}
	for _, from := range places {
		for _, to := range assigned {
			t.Run(from.name+" to "+to.name, func(t *testing.T) {
				s := from.at(t)
				s.takes(to.rec())
				require.Equal(t, to.role, s.r.Role())
				require.Equal(t, protocol.Epoch(4), s.r.Accepted(), "the epoch was persisted")
				require.Equal(t, protocol.Epoch(4), s.accepted)
				if s.r.State() == protocol.StateFenced {
					// A former primary shows the state fenced until its new primary has
					// accepted it.
					require.NotEqual(t, protocol.RolePrimary, to.role)
					return
				}
				require.Equal(t, to.state, s.r.State())
				if to.role == protocol.RolePrimary {
					s.writes(1) // its epoch-start
					require.Equal(t, len(to.rec().InSync) == 1, s.r.Serving())
				}
			})
		}
	}
}
