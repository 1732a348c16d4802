package replication

import (
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

func TestRecordIsTakenOnlyForward(t *testing.T) {
	s := replicaOf(t, of("B", 1), Saved{Accepted: 3})
	s.ignores(configOf(9, 2, of("A", 1), "A", "B")) // below the accepted epoch
	s.takes(configOf(5, 3, of("A", 1), "A", "B"))
	for name, r := range map[string]protocol.MapConfig{
		"the same again":                    configOf(5, 3, of("A", 1), "A", "B"),
		"an older version":                  configOf(4, 3, of("A", 1), "A"),
		"an older version, a higher epoch":  configOf(4, 4, of("B", 1), "A", "B"),
		"a higher version, an older epoch":  configOf(6, 2, of("B", 1), "A", "B"),
		"another map":                       {Map: 1, Version: 9, Epoch: 9, Primary: of("B", 1)},
		"nothing, from an unborn registry ": {},
	} {
		t.Run(name, func(t *testing.T) { s.ignores(r) })
	}
	s.takes(configOf(6, 3, of("A", 1), "A"))
	require.Equal(t, protocol.Version(6), s.r.MapConfig().Version)
}

func TestRoleOfARecord(t *testing.T) {
	for _, c := range []struct {
		name string
		rec  protocol.MapConfig
		role protocol.Role
	}{
		{"primary of this boot", configOf(1, 1, of("B", 2), "B"), protocol.RolePrimary},
		{"primary of an earlier boot", configOf(1, 1, of("B", 1), "B"), protocol.RoleNone},
		{"standby in sync", configOf(1, 1, of("A", 1), "A", "B"), protocol.RoleStandby},
		{"member", configOf(1, 1, of("A", 1), "A"), protocol.RoleStandby},
		{"in sync, no member any more", protocol.MapConfig{Version: 1, Epoch: 1, Primary: of("A", 1), InSync: []protocol.UUID{"A", "B"}, Members: []protocol.UUID{"A"}}, protocol.RoleStandby},
		{"no member", protocol.MapConfig{Version: 1, Epoch: 1, Primary: of("A", 1), InSync: []protocol.UUID{"A"}, Members: []protocol.UUID{"A"}}, protocol.RoleNone},
		{"unborn map", configOf(1, 0, protocol.ReplicaIncarnation{}), protocol.RoleNone},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := replicaOf(t, of("B", 2), Saved{})
			require.Equal(t, protocol.RoleNone, s.r.Role())
			s.takes(c.rec)
			require.Equal(t, c.role, s.r.Role())
			require.Equal(t, c.rec.Epoch, s.r.Accepted())
		})
	}
}

func TestRoleEndsThenEpochIsPersistedThenRoleBegins(t *testing.T) {
	s := replicaOf(t, of("B", 1), Saved{})
	s.takes(configOf(1, 1, of("A", 1), "A", "B"))
	require.Equal(t, []EffectKind{EffectEndRole, EffectPersistEpoch, EffectSettle, EffectBeginStandby}, s.kinds())
	s.takes(configOf(2, 2, of("B", 1), "A", "B"))
	require.Equal(t, []EffectKind{EffectEndRole, EffectPersistEpoch, EffectSettle, EffectBeginPrimary}, s.kinds())
	s.writes(1)
	s.takes(configOf(3, 2, of("B", 1), "B")) // the same leadership goes on
	require.Equal(t, []EffectKind{EffectServe}, s.kinds())
	s.takes(configOf(4, 3, of("A", 1), "B"))
	require.Equal(t, []EffectKind{EffectEndRole, EffectPersistEpoch, EffectSettle, EffectBeginStandby}, s.kinds())
}

func TestStreamGoesOnOverARecordOfTheSamePrimary(t *testing.T) {
	s := replicaOf(t, of("B", 1), Saved{})
	s.takes(configOf(1, 1, of("A", 1), "A", "B"))
	s.kinds()
	s.takes(configOf(2, 1, of("A", 1), "A"))
	require.Empty(t, s.kinds())
	out := configOf(3, 1, of("A", 1), "A")
	out.Members = []protocol.UUID{"A", "C"}
	s.takes(out)
	require.Equal(t, []EffectKind{EffectEndRole, EffectSettle}, s.kinds())
	require.Equal(t, protocol.StateSpare, s.r.State())
}

// While a new epoch is being saved, a newer configuration arrives. The older one must
// not be carried out any more.
func TestRecordDuringAChange(t *testing.T) {
	s := replicaOf(t, of("B", 1), Saved{})
	s.held = true
	s.takes(configOf(1, 1, of("B", 1), "A", "B"))
	s.takes(configOf(2, 2, of("A", 1), "A", "B"))
	require.Equal(t, protocol.RoleNone, s.r.Role())
	require.Zero(t, s.r.Accepted(), "nothing is accepted before it is on disk")
	s.carryOut()
	require.Equal(t, []EffectKind{EffectEndRole, EffectPersistEpoch, EffectSettle, EffectPersistEpoch, EffectSettle, EffectBeginStandby}, s.kinds())
	require.Equal(t, protocol.Epoch(2), s.r.Accepted())
	require.Equal(t, protocol.RoleStandby, s.r.Role())
}

func TestSettledAsserts(t *testing.T) {
	changing := func() *fixture {
		s := replicaOf(t, of("B", 1), Saved{Accepted: 1})
		s.held = true
		s.takes(configOf(2, 2, of("A", 1), "A", "B"))
		return s
	}
	require.Panics(t, func() { replicaOf(t, of("B", 1), Saved{}).r.Settled(1, wall) }, "outside of a change")
	require.Panics(t, func() { changing().r.Settled(0, wall) }, "the epoch goes back")
	require.Panics(t, func() {
		s := changing()
		s.r.Appended(protocol.Position{Epoch: 1, Seq: 1}, wall)
		s.r.Settled(2, wall)
	}, "an unsynced tail")
}

// If the journal has the epoch-start, the epoch already had its leadership.
func TestNoSecondLeadershipOfAnEpoch(t *testing.T) {
	s := replicaOf(t, of("A", 1), Saved{Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 4}, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}})
	s.takes(configOf(3, 1, of("A", 1), "A"))
	require.Equal(t, protocol.RoleNone, s.r.Role())
	s.takes(configOf(4, 2, of("A", 1), "A"))
	require.Equal(t, protocol.RolePrimary, s.r.Role())
}

func TestStates(t *testing.T) {
	s := replicaOf(t, of("A", 1), Saved{})
	require.Equal(t, protocol.StateStarting, s.r.State())
	alone := configOf(1, 1, of("B", 1), "B")
	alone.Members = []protocol.UUID{"B"}
	s.takes(alone)
	require.Equal(t, protocol.StateSpare, s.r.State())
	s.takes(configOf(2, 1, of("B", 1), "B"))
	require.Equal(t, protocol.StateCatchingUp, s.r.State())
	s.takes(configOf(3, 1, of("B", 1), "A", "B"))
	require.Equal(t, protocol.StateStandby, s.r.State())
	s.takes(configOf(4, 2, of("A", 1), "A", "B"))
	require.Equal(t, protocol.StateStarting, s.r.State(), "no start committed")
	s.writes(1)
	s.connects(1, "B")
	s.acks(1, 1)
	require.Equal(t, protocol.StatePrimary, s.r.State())
	s.takes(configOf(5, 2, of("A", 1), "A"))
	require.Equal(t, protocol.StatePrimaryAlone, s.r.State())
	s.takes(configOf(6, 3, of("B", 1), "A", "B"))
	require.Equal(t, protocol.StateFenced, s.r.State(), "replaced, and follows no primary yet")
	_, err := s.r.Dialled(7)
	require.NoError(t, err)
	require.NoError(t, s.r.Welcomed(7, 3, 1))
	require.Equal(t, protocol.StateStandby, s.r.State(), "it follows the new primary")

	s = replicaOf(t, of("A", 2), Saved{Accepted: 1})
	s.takes(configOf(2, 1, of("A", 1), "A"))
	require.Equal(t, protocol.StateStarting, s.r.State(), "the record names an earlier boot of it")
}

func TestAppendedAsserts(t *testing.T) {
	saved := Saved{Accepted: 2, Last: protocol.Position{Epoch: 2, Seq: 5}, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}, {Epoch: 2, First: 4}}}
	for name, p := range map[string]protocol.Position{"a gap": {Epoch: 2, Seq: 7}, "a repetition": {Epoch: 2, Seq: 5}, "an epoch back": {Epoch: 1, Seq: 6}} {
		require.Panics(t, func() { replicaOf(t, of("A", 1), saved).r.Appended(p, wall) }, name)
	}
	require.Panics(t, func() { replicaOf(t, of("A", 1), saved).r.Synced(6, wall) }, "synced what was not appended")
}

func TestAppendedToIsAppendedOneByOne(t *testing.T) {
	saved := Saved{Last: protocol.Position{Epoch: 1, Seq: 5}, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}}
	for _, end := range []protocol.Position{{Epoch: 1, Seq: 6}, {Epoch: 1, Seq: 9}, {Epoch: 2, Seq: 6}, {Epoch: 2, Seq: 9}} {
		a, b := replicaOf(t, of("A", 1), saved), replicaOf(t, of("A", 1), saved)
		a.r.AppendedTo(end, wall)
		for seq := protocol.Seq(6); seq <= end.Seq; seq++ {
			b.r.Appended(protocol.Position{Epoch: end.Epoch, Seq: seq}, wall)
		}
		require.Equal(t, b.r.Last(), a.r.Last())
		require.Equal(t, b.r.Boundaries(), a.r.Boundaries())
		require.Equal(t, protocol.Seq(5), a.r.Durable())
		require.Equal(t, end.Epoch, EpochAt(a.r.Boundaries(), end.Seq))
	}
}

func TestSavedStateIsTheStart(t *testing.T) {
	s := replicaOf(t, of("A", 1), Saved{Accepted: 3, Last: protocol.Position{Epoch: 2, Seq: 7}, Commit: 5, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}, {Epoch: 2, First: 6}}})
	require.Equal(t, protocol.Seq(5), s.r.Commit())
	require.Equal(t, protocol.Seq(7), s.r.Durable())
	require.Equal(t, protocol.Epoch(3), s.r.Accepted())
	require.False(t, s.r.Serving())
	require.Zero(t, s.r.Primary().Replicas())
	require.Nil(t, s.r.Primary().MaximalSet())
	require.Nil(t, s.r.Primary().Peers(wall))
	s.r.Tick(wall.Add(time.Hour))
	require.False(t, s.r.Pending())
}

func TestAReplicaTakesNoImpossibleRecord(t *testing.T) {
	s := replicaOf(t, of("B", 1), Saved{Accepted: 3})
	s.takes(configOf(5, 3, of("A", 1), "A", "B"))
	s.ignores(configOf(math.MaxUint64, 4, of("B", 1), "A", "B"))
	s.ignores(configOf(6, math.MaxUint64, of("B", 1), "A", "B"))
	s.takes(configOf(6, 4, of("A", 2), "A", "B")) // the map can still change
}

func TestFormerPrimaryThatIsNoMemberIsASpare(t *testing.T) {
	s := primary(t, "A", "B")
	r := configOf(9, 2, of("B", 1), "B")
	s.takes(r)
	require.Equal(t, protocol.StateFenced, s.r.State())
	s = primary(t, "A", "B")
	r.Members = []protocol.UUID{"B", "C"}
	s.takes(r)
	require.Equal(t, protocol.StateSpare, s.r.State(), "it follows no primary, so it is not fenced")
}

// A replica must reach every role that the monitor can assign, from every other role,
// also when the configuration arrives during another change.
func TestEveryAssignedRoleIsReachedFromEveryOther(t *testing.T) {
	type place struct {
		name string
		at   func(t *testing.T) *fixture // replica A on version 10, epoch 3
	}
	settled := func(primary protocol.ReplicaIncarnation, inSync ...protocol.UUID) func(*testing.T) *fixture {
		return func(t *testing.T) *fixture {
			t.Helper()
			s := replicaOf(t, of("A", 1), Saved{Accepted: 2, Last: protocol.Position{Epoch: 2, Seq: 5}, Commit: 5, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}, {Epoch: 2, First: 4}}})
			s.takes(configOf(10, 3, primary, inSync...))
			return s
		}
	}
	places := []place{
		{"just started", func(t *testing.T) *fixture {
			t.Helper()
			return replicaOf(t, of("A", 1), Saved{Accepted: 3, Last: protocol.Position{Epoch: 2, Seq: 5}, Commit: 5, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}, {Epoch: 2, First: 4}}})
		}},
		{"serving primary", func(t *testing.T) *fixture {
			t.Helper()
			s := settled(of("A", 1), "A")(t)
			s.writes(1)
			require.True(t, s.r.Serving())
			return s
		}},
		{"sealed primary", func(t *testing.T) *fixture {
			t.Helper()
			s := settled(of("A", 1), "A", "B")(t)
			s.writes(1)
			s.connects(1, "B")
			s.acks(1, s.r.Last().Seq)
			s.quiesces("B")
			return s
		}},
		{"standby in maintenance", func(t *testing.T) *fixture {
			t.Helper()
			s := settled(of("B", 1), "B")(t)
			r := configOf(11, 3, of("B", 1), "B")
			r.InMaintenance = []protocol.UUID{"A"}
			s.takes(r)
			return s
		}},
		{"primary that does not serve yet", settled(of("A", 1), "A", "B")},
		{"standby in sync", settled(of("B", 1), "A", "B")},
		{"standby that catches up", settled(of("B", 1), "B")},
		{"waiting for its own next epoch", settled(of("A", 0), "A")},
		{"spare", func(t *testing.T) *fixture {
			t.Helper()
			s := settled(of("B", 1), "B")(t)
			r := configOf(11, 3, of("B", 1), "B")
			r.Members = []protocol.UUID{"B", "C"}
			s.takes(r)
			return s
		}},
		{"in the middle of a change", func(t *testing.T) *fixture {
			t.Helper()
			s := settled(of("B", 1), "A", "B")(t)
			s.held = true
			s.takes(configOf(12, 3, of("A", 1), "A", "B"))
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
		{"primary", func() protocol.MapConfig { return configOf(20, 4, of("A", 1), "A", "B") }, protocol.RolePrimary, protocol.StateStarting},
		{"primary alone", func() protocol.MapConfig { return configOf(20, 4, of("A", 1), "A") }, protocol.RolePrimary, protocol.StateStarting},
		{"standby", func() protocol.MapConfig { return configOf(20, 4, of("C", 1), "A", "C") }, protocol.RoleStandby, protocol.StateStandby},
		{"catching-up", func() protocol.MapConfig { return configOf(20, 4, of("C", 1), "C") }, protocol.RoleStandby, protocol.StateCatchingUp},
		{"out of the map", func() protocol.MapConfig {
			r := configOf(20, 4, of("C", 1), "C")
			r.Members = []protocol.UUID{"B", "C"}
			return r
		}, protocol.RoleNone, protocol.StateSpare},
		{"maintenance", func() protocol.MapConfig {
			r := configOf(20, 4, of("C", 1), "C")
			r.InMaintenance = []protocol.UUID{"A"}
			return r
		}, protocol.RoleStandby, protocol.StateMaintenance},
		{"its own older boot", func() protocol.MapConfig { return configOf(20, 4, of("A", 0), "A") }, protocol.RoleNone, protocol.StateStarting},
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

func TestMayExit(t *testing.T) {
	s := replicaOf(t, of("A", 1), Saved{})
	require.True(t, s.r.MayExit(), "it never joined")
	s = primary(t, "A", "B")
	require.False(t, s.r.MayExit())
	s.takes(configOf(2, 2, of("B", 1), "A", "B"))
	require.False(t, s.r.MayExit(), "its primary waits for its acknowledgements")
	s.takes(configOf(3, 2, of("B", 1), "B"))
	require.True(t, s.r.MayExit())
	require.True(t, primary(t, "A").r.MayExit(), "there is no replica to hand over to")
}
