package registry_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

func TestRaiseEpoch_RequiresRunningPrimary(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	raise := func() registry.Command {
		return registry.Command{RaiseEpoch: &registry.RaiseEpoch{Version: c.Version(), Epoch: 40}}
	}
	first, want := raise(), c.Config()
	c.MustApply(first)
	c.RequireRejected(problem.NoPrimary, first)
	c.MustApply(raise())
	want.Epoch, want.Version = 41, want.Version+2
	require.Equal(t, want, c.Config())
	c.MustApply(registrytest.Register("A", 2))
	c.RequireRejected(problem.NoPrimary, raise())
}

func TestEndRestore_IsAtomic(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	for id, name := range map[protocol.MapID]string{7: "orders", 8: "left"} {
		c.MustApply(registry.Command{
			CreateMap: &registry.CreateMap{
				Map: id, Name: name, Nodes: []protocol.ReplicaIncarnation{c.Config().Primary}, RestoreEpoch: 30,
			},
		})
	}
	end := func(users []protocol.BackupUser, ids ...protocol.MapID) registry.Command {
		return registry.Command{EndRestore: &registry.EndRestore{Maps: ids, Metadata: &protocol.BackupMetadata{Settings: c.Reg.Settings, Users: users}}}
	}
	reader := func(mapNames ...string) protocol.BackupUser {
		user := protocol.BackupUser{Name: "ann", Passwords: [][]byte{make([]byte, 32)}}
		for _, name := range mapNames {
			user.Grants = append(user.Grants, protocol.NamedGrant{Permission: protocol.PermRead, Map: name})
		}
		return user
	}
	ann := reader(protocol.AllMaps, "default", "orders")
	for _, bad := range [][]protocol.BackupUser{
		{ann, ann},
		{{Name: "bob", Grants: ann.Grants}},
		{reader("orders", "other")},
		{reader("")},
		{reader("orders", "orders")},
		{reader("orders", "default")},
		make([]protocol.BackupUser, registry.MaxUsers+1),
	} {
		c.RequireRejected(problem.BadRequest, end(bad, 7))
	}
	c.RequireRejected(problem.StaleVersion, end(nil, 7, 9))
	require.True(t, c.Reg.Maps[7].Hidden)
	c.MustApply(end([]protocol.BackupUser{ann}, 7))
	require.Equal(t, []protocol.BackupUser{ann}, registry.BackupMetadata(c.Reg).Users)
	c.RequireRejected(problem.StaleVersion, end(nil, 8))
	c.MustApply(registry.Command{EndRestore: &registry.EndRestore{Maps: []protocol.MapID{0, 7, 8, 9}, Abort: true}})
	require.Equal(t, []protocol.MapID{8}, c.Reg.Dropped)
}

// A replica that returned in time is still in sync. If its down mark survived, the next epoch would remove it
// immediately.
func TestRaiseEpoch_ClearsDownMarks(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A", "B")
	c.MustApply(registrytest.Promote(c.Version(), replicaID("B", 1), "A"))
	c.MustApply(registry.Command{RaiseEpoch: &registry.RaiseEpoch{Version: c.Version()}})
	require.False(t, c.Config().IsDown("A"))
}

func TestEndRestore_KeepsPausedSetting(t *testing.T) {
	for _, paused := range []bool{false, true} {
		c := registrytest.Bootstrapped(t, "A", "B")
		saved := registry.BackupMetadata(c.Reg)
		c.Reg.Settings.Paused, saved.Settings.Paused = paused, !paused
		c.MustApply(registry.Command{EndRestore: &registry.EndRestore{Metadata: &saved}})
		require.Equal(t, paused, c.Reg.Settings.Paused)
	}
}
