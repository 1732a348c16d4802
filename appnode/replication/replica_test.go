package replication

import (
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

func TestApplyConfig_IgnoresOlderConfigs(t *testing.T) {
	s := newFixture(t, replicaID("B", 1), PersistentState{Accepted: 3})
	s.requireIgnored(newConfig(9, 2, replicaID("A", 1), "A", "B")) // below the accepted epoch
	s.applyConfig(newConfig(5, 3, replicaID("A", 1), "A", "B"))
	for name, r := range map[string]protocol.MapConfig{
		"the same again":                   newConfig(5, 3, replicaID("A", 1), "A", "B"),
		"an older version":                 newConfig(4, 3, replicaID("A", 1), "A"),
		"an older version, a higher epoch": newConfig(4, 4, replicaID("B", 1), "A", "B"),
		"a higher version, an older epoch": newConfig(6, 2, replicaID("B", 1), "A", "B"),
		"another map":                      {Map: 1, Version: 9, Epoch: 9, Primary: replicaID("B", 1)},
		"empty, before bootstrap":          {},
	} {
		t.Run(name, func(t *testing.T) { s.requireIgnored(r) })
	}
	s.applyConfig(newConfig(6, 3, replicaID("A", 1), "A"))
	require.Equal(t, protocol.Version(6), s.r.MapConfig().Version)
}

func TestApplyConfig_AssignsRole(t *testing.T) {
	for _, c := range []struct {
		name string
		rec  protocol.MapConfig
		role protocol.Role
	}{
		{"primary of this incarnation", newConfig(1, 1, replicaID("B", 2), "B"), protocol.RolePrimary},
		{"primary of an earlier incarnation", newConfig(1, 1, replicaID("B", 1), "B"), protocol.RoleNone},
		{"standby in sync", newConfig(1, 1, replicaID("A", 1), "A", "B"), protocol.RoleStandby},
		{"member", newConfig(1, 1, replicaID("A", 1), "A"), protocol.RoleStandby},
		{
			"in sync, no longer a member",
			protocol.MapConfig{
				Version: 1, Epoch: 1, Primary: replicaID("A", 1), InSync: []protocol.UUID{"A", "B"},
				Members: []protocol.UUID{"A"},
			},
			protocol.RoleStandby,
		},
		{
			"not a member",
			protocol.MapConfig{
				Version: 1, Epoch: 1, Primary: replicaID("A", 1), InSync: []protocol.UUID{"A"},
				Members: []protocol.UUID{"A"},
			},
			protocol.RoleNone,
		},
		{"before bootstrap", newConfig(1, 0, protocol.ReplicaIncarnation{}), protocol.RoleNone},
	} {
		t.Run(c.name, func(t *testing.T) {
			s := newFixture(t, replicaID("B", 2), PersistentState{})
			require.Equal(t, protocol.RoleNone, s.r.Role())
			s.applyConfig(c.rec)
			require.Equal(t, c.role, s.r.Role())
			require.Equal(t, c.rec.Epoch, s.r.AcceptedEpoch())
		})
	}
}

func TestRoleChange_PersistsEpochBetweenRoles(t *testing.T) {
	s := newFixture(t, replicaID("B", 1), PersistentState{})
	s.applyConfig(newConfig(1, 1, replicaID("A", 1), "A", "B"))
	require.Equal(t, []EffectKind{EffectEndRole, EffectPersistEpoch, EffectCompleteRoleChange, EffectBeginStandby}, s.kinds())
	s.applyConfig(newConfig(2, 2, replicaID("B", 1), "A", "B"))
	require.Equal(t, []EffectKind{EffectEndRole, EffectPersistEpoch, EffectCompleteRoleChange, EffectBeginPrimary}, s.kinds())
	s.write(1)
	s.applyConfig(newConfig(3, 2, replicaID("B", 1), "B")) // same primary, same epoch
	require.Equal(t, []EffectKind{EffectServe}, s.kinds())
	s.applyConfig(newConfig(4, 3, replicaID("A", 1), "B"))
	require.Equal(t, []EffectKind{EffectEndRole, EffectPersistEpoch, EffectCompleteRoleChange, EffectBeginStandby}, s.kinds())
}

func TestApplyConfig_KeepsStreamToSamePrimary(t *testing.T) {
	s := newFixture(t, replicaID("B", 1), PersistentState{})
	s.applyConfig(newConfig(1, 1, replicaID("A", 1), "A", "B"))
	s.kinds()
	s.applyConfig(newConfig(2, 1, replicaID("A", 1), "A"))
	require.Empty(t, s.kinds())
	out := newConfig(3, 1, replicaID("A", 1), "A")
	out.Members = []protocol.UUID{"A", "C"}
	s.applyConfig(out)
	require.Equal(t, []EffectKind{EffectEndRole, EffectCompleteRoleChange}, s.kinds())
	require.Equal(t, protocol.StateSpare, s.r.State())
}

// A newer configuration arrives while an epoch is being persisted. The older configuration's role must never start.
func TestRoleChange_IsSupersededByNewerConfig(t *testing.T) {
	s := newFixture(t, replicaID("B", 1), PersistentState{})
	s.holdEffects = true
	s.applyConfig(newConfig(1, 1, replicaID("B", 1), "A", "B"))
	s.applyConfig(newConfig(2, 2, replicaID("A", 1), "A", "B"))
	require.Equal(t, protocol.RoleNone, s.r.Role())
	require.Zero(t, s.r.AcceptedEpoch(), "nothing is accepted before it is on disk")
	s.runEffects()
	require.Equal(t, []EffectKind{
		EffectEndRole, EffectPersistEpoch, EffectCompleteRoleChange, EffectPersistEpoch, EffectCompleteRoleChange,
		EffectBeginStandby,
	}, s.kinds())
	require.Equal(t, protocol.Epoch(2), s.r.AcceptedEpoch())
	require.Equal(t, protocol.RoleStandby, s.r.Role())
}

func TestCompleteRoleChange_PanicsOnInvalidState(t *testing.T) {
	changing := func() *fixture {
		s := newFixture(t, replicaID("B", 1), PersistentState{Accepted: 1})
		s.holdEffects = true
		s.applyConfig(newConfig(2, 2, replicaID("A", 1), "A", "B"))
		return s
	}
	require.Panics(t, func() { newFixture(t, replicaID("B", 1), PersistentState{}).r.CompleteRoleChange(1, testTime) }, "outside of a change")
	require.Panics(t, func() { changing().r.CompleteRoleChange(0, testTime) }, "the epoch regresses")
	require.Panics(t, func() {
		s := changing()
		s.r.OnAppend(protocol.Position{Epoch: 1, Seq: 1}, testTime)
		s.r.CompleteRoleChange(2, testTime)
	}, "an unsynced tail")
}

// If the journal already contains the epoch-start, the epoch has already had its primary.
func TestReplica_NeverLeadsEpochTwice(t *testing.T) {
	s := newFixture(t, replicaID("A", 1), PersistentState{
		Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 4}, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}},
	})
	s.applyConfig(newConfig(3, 1, replicaID("A", 1), "A"))
	require.Equal(t, protocol.RoleNone, s.r.Role())
	s.applyConfig(newConfig(4, 2, replicaID("A", 1), "A"))
	require.Equal(t, protocol.RolePrimary, s.r.Role())
}

func TestState_FollowsConfig(t *testing.T) {
	s := newFixture(t, replicaID("A", 1), PersistentState{})
	require.Equal(t, protocol.StateStarting, s.r.State())
	alone := newConfig(1, 1, replicaID("B", 1), "B")
	alone.Members = []protocol.UUID{"B"}
	s.applyConfig(alone)
	require.Equal(t, protocol.StateSpare, s.r.State())
	s.applyConfig(newConfig(2, 1, replicaID("B", 1), "B"))
	require.Equal(t, protocol.StateCatchingUp, s.r.State())
	s.applyConfig(newConfig(3, 1, replicaID("B", 1), "A", "B"))
	require.Equal(t, protocol.StateStandby, s.r.State())
	s.applyConfig(newConfig(4, 2, replicaID("A", 1), "A", "B"))
	require.Equal(t, protocol.StateStarting, s.r.State(), "the epoch-start is not committed")
	s.write(1)
	s.connect(1, "B")
	s.ack(1, 1)
	require.Equal(t, protocol.StatePrimary, s.r.State())
	s.applyConfig(newConfig(5, 2, replicaID("A", 1), "A"))
	require.Equal(t, protocol.StatePrimaryAlone, s.r.State())
	s.applyConfig(newConfig(6, 3, replicaID("B", 1), "A", "B"))
	require.Equal(t, protocol.StateFenced, s.r.State(), "deposed and not yet connected to the new primary")
	_, err := s.r.StartHandshake(7)
	require.NoError(t, err)
	require.NoError(t, s.r.HandleHelloResponse(7, 3, 1))
	require.Equal(t, protocol.StateStandby, s.r.State(), "connected to the new primary")

	s = newFixture(t, replicaID("A", 2), PersistentState{Accepted: 1})
	s.applyConfig(newConfig(2, 1, replicaID("A", 1), "A"))
	require.Equal(t, protocol.StateStarting, s.r.State(), "the configuration lists an earlier incarnation")
}

func TestOnAppend_PanicsOnInvalidPosition(t *testing.T) {
	saved := PersistentState{
		Accepted: 2, Last: protocol.Position{Epoch: 2, Seq: 5},
		Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}, {Epoch: 2, First: 4}},
	}
	for name, p := range map[string]protocol.Position{"a gap": {Epoch: 2, Seq: 7}, "a repetition": {Epoch: 2, Seq: 5}, "an earlier epoch": {Epoch: 1, Seq: 6}} {
		require.Panics(t, func() { newFixture(t, replicaID("A", 1), saved).r.OnAppend(p, testTime) }, name)
	}
	require.Panics(t, func() { newFixture(t, replicaID("A", 1), saved).r.OnSync(6, testTime) }, "sync beyond the journal's end")
}

func TestOnAppendBatch_EqualsRepeatedOnAppend(t *testing.T) {
	saved := PersistentState{Last: protocol.Position{Epoch: 1, Seq: 5}, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}}
	for _, end := range []protocol.Position{{Epoch: 1, Seq: 6}, {Epoch: 1, Seq: 9}, {Epoch: 2, Seq: 6}, {Epoch: 2, Seq: 9}} {
		a, b := newFixture(t, replicaID("A", 1), saved), newFixture(t, replicaID("A", 1), saved)
		a.r.OnAppendBatch(end, testTime)
		for seq := protocol.Seq(6); seq <= end.Seq; seq++ {
			b.r.OnAppend(protocol.Position{Epoch: end.Epoch, Seq: seq}, testTime)
		}
		require.Equal(t, b.r.Last(), a.r.Last())
		require.Equal(t, b.r.Boundaries(), a.r.Boundaries())
		require.Equal(t, protocol.Seq(5), a.r.Durable())
		epoch, _ := protocol.EpochAt(a.r.Boundaries(), end.Seq)
		require.Equal(t, end.Epoch, epoch)
	}
}

func TestNew_StartsFromSavedState(t *testing.T) {
	s := newFixture(t, replicaID("A", 1), PersistentState{
		Accepted: 3, Last: protocol.Position{Epoch: 2, Seq: 7}, Commit: 5,
		Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}, {Epoch: 2, First: 6}},
	})
	require.Equal(t, protocol.Seq(5), s.r.Commit())
	require.Equal(t, protocol.Seq(7), s.r.Durable())
	require.Equal(t, protocol.Epoch(3), s.r.AcceptedEpoch())
	require.False(t, s.r.Serving())
	require.Zero(t, s.r.Primary().MaximalSetSize())
	require.Nil(t, s.r.Primary().MaximalSet())
	require.Nil(t, s.r.Primary().Peers(testTime))
	s.r.Tick(testTime.Add(time.Hour))
	require.False(t, s.r.HasEffects())
}

func TestApplyConfig_IgnoresOutOfRangeNumbers(t *testing.T) {
	s := newFixture(t, replicaID("B", 1), PersistentState{Accepted: 3})
	s.applyConfig(newConfig(5, 3, replicaID("A", 1), "A", "B"))
	s.requireIgnored(newConfig(math.MaxUint64, 4, replicaID("B", 1), "A", "B"))
	s.requireIgnored(newConfig(6, math.MaxUint64, replicaID("B", 1), "A", "B"))
	s.applyConfig(newConfig(6, 4, replicaID("A", 2), "A", "B")) // the map can still change
}

func TestState_FormerPrimaryOutsideMembersIsSpare(t *testing.T) {
	s := servingPrimary(t, "A", "B")
	r := newConfig(9, 2, replicaID("B", 1), "B")
	s.applyConfig(r)
	require.Equal(t, protocol.StateFenced, s.r.State())
	s = servingPrimary(t, "A", "B")
	r.Members = []protocol.UUID{"B", "C"}
	s.applyConfig(r)
	require.Equal(t, protocol.StateSpare, s.r.State(), "a spare has no primary, so it is not fenced")
}

// A replica must be able to reach every assignable role from every other role, even if the configuration arrives during
// another role change.
func TestRoleChange_ReachesEveryRoleFromEveryOther(t *testing.T) {
	type roleState struct {
		name string
		at   func(t *testing.T) *fixture // replica A at version 10, epoch 3
	}
	settled := func(primary protocol.ReplicaIncarnation, inSync ...protocol.UUID) func(*testing.T) *fixture {
		return func(t *testing.T) *fixture {
			t.Helper()
			s := newFixture(t, replicaID("A", 1), PersistentState{
				Accepted: 2, Last: protocol.Position{Epoch: 2, Seq: 5}, Commit: 5,
				Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}, {Epoch: 2, First: 4}},
			})
			s.applyConfig(newConfig(10, 3, primary, inSync...))
			return s
		}
	}
	registered := []roleState{
		{"just started", func(t *testing.T) *fixture {
			t.Helper()
			return newFixture(t, replicaID("A", 1), PersistentState{
				Accepted: 3, Last: protocol.Position{Epoch: 2, Seq: 5}, Commit: 5,
				Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}, {Epoch: 2, First: 4}},
			})
		}},
		{"serving primary", func(t *testing.T) *fixture {
			t.Helper()
			s := settled(replicaID("A", 1), "A")(t)
			s.write(1)
			require.True(t, s.r.Serving())
			return s
		}},
		{"quiesced primary", func(t *testing.T) *fixture {
			t.Helper()
			s := settled(replicaID("A", 1), "A", "B")(t)
			s.write(1)
			s.connect(1, "B")
			s.ack(1, s.r.Last().Seq)
			s.mustQuiesce("B")
			return s
		}},
		{"standby in maintenance", func(t *testing.T) *fixture {
			t.Helper()
			s := settled(replicaID("B", 1), "B")(t)
			r := newConfig(11, 3, replicaID("B", 1), "B")
			r.InMaintenance = []protocol.UUID{"A"}
			s.applyConfig(r)
			return s
		}},
		{"primary that does not serve yet", settled(replicaID("A", 1), "A", "B")},
		{"standby in sync", settled(replicaID("B", 1), "A", "B")},
		{"standby that catches up", settled(replicaID("B", 1), "B")},
		{"waiting for its own next epoch", settled(replicaID("A", 0), "A")},
		{"spare", func(t *testing.T) *fixture {
			t.Helper()
			s := settled(replicaID("B", 1), "B")(t)
			r := newConfig(11, 3, replicaID("B", 1), "B")
			r.Members = []protocol.UUID{"B", "C"}
			s.applyConfig(r)
			return s
		}},
		{"in the middle of a change", func(t *testing.T) *fixture {
			t.Helper()
			s := settled(replicaID("B", 1), "A", "B")(t)
			s.holdEffects = true
			s.applyConfig(newConfig(12, 3, replicaID("A", 1), "A", "B"))
			s.holdEffects = false
			return s
		}},
	}
	assigned := []struct {
		name  string
		cfg   func() protocol.MapConfig
		role  protocol.Role
		state protocol.State
	}{
		{"primary", func() protocol.MapConfig { return newConfig(20, 4, replicaID("A", 1), "A", "B") }, protocol.RolePrimary, protocol.StateStarting},
		{"primary alone", func() protocol.MapConfig { return newConfig(20, 4, replicaID("A", 1), "A") }, protocol.RolePrimary, protocol.StateStarting},
		{"standby", func() protocol.MapConfig { return newConfig(20, 4, replicaID("C", 1), "A", "C") }, protocol.RoleStandby, protocol.StateStandby},
		{"catching-up", func() protocol.MapConfig { return newConfig(20, 4, replicaID("C", 1), "C") }, protocol.RoleStandby, protocol.StateCatchingUp},
		{"out of the map", func() protocol.MapConfig {
			r := newConfig(20, 4, replicaID("C", 1), "C")
			r.Members = []protocol.UUID{"B", "C"}
			return r
		}, protocol.RoleNone, protocol.StateSpare},
		{"maintenance", func() protocol.MapConfig {
			r := newConfig(20, 4, replicaID("C", 1), "C")
			r.InMaintenance = []protocol.UUID{"A"}
			return r
		}, protocol.RoleStandby, protocol.StateMaintenance},
		{
			"its own earlier incarnation", func() protocol.MapConfig { return newConfig(20, 4, replicaID("A", 0), "A") },
			protocol.RoleNone, protocol.StateStarting,
		},
	}
	for _, from := range registered {
		for _, to := range assigned {
			t.Run(from.name+" to "+to.name, func(t *testing.T) {
				s := from.at(t)
				s.applyConfig(to.cfg())
				require.Equal(t, to.role, s.r.Role())
				require.Equal(t, protocol.Epoch(4), s.r.AcceptedEpoch(), "the epoch was persisted")
				require.Equal(t, protocol.Epoch(4), s.accepted)
				if s.r.State() == protocol.StateFenced {
					// A former primary reports itself as fenced until the new primary accepts its handshake.
					require.NotEqual(t, protocol.RolePrimary, to.role)
					return
				}
				require.Equal(t, to.state, s.r.State())
				if to.role == protocol.RolePrimary {
					s.write(1) // its epoch-start
					require.Equal(t, len(to.cfg().InSync) == 1, s.r.Serving())
				}
			})
		}
	}
}

func TestCanExit_WaitsForHandover(t *testing.T) {
	s := newFixture(t, replicaID("A", 1), PersistentState{})
	require.True(t, s.r.CanExit(), "it never joined")
	s = servingPrimary(t, "A", "B")
	require.False(t, s.r.CanExit())
	s.applyConfig(newConfig(2, 2, replicaID("B", 1), "A", "B"))
	require.False(t, s.r.CanExit(), "its primary waits for its acknowledgements")
	s.applyConfig(newConfig(3, 2, replicaID("B", 1), "B"))
	require.True(t, s.r.CanExit())
	require.True(t, servingPrimary(t, "A").r.CanExit(), "there is no replica to hand over to")
}
