package registry_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
	"understudy.example/pkg/status/eventlog"
)

// grantFixture has the maps orders (7) and prices (8), and the user ann, who may write to orders.
type grantFixture struct{ *registrytest.Cluster }

func newGrantFixture(t *testing.T) grantFixture {
	t.Helper()
	f := grantFixture{registrytest.Bootstrapped(t, "A", "B")}
	f.createMap(7, "orders")
	f.createMap(8, "prices")
	f.MustApply(changeUser(registry.UserAdd, "ann", protocol.PermWrite, "orders", "p"))
	return f
}

func (f grantFixture) createMap(id protocol.MapID, name string) {
	f.MustApply(registry.Command{CreateMap: &registry.CreateMap{Map: id, Name: name, Nodes: []protocol.ReplicaIncarnation{f.Config().Primary}}})
}

func (f grantFixture) can(permission protocol.Permission, id protocol.MapID) bool {
	return f.Reg.Users.List[0].HasPermission(permission, &id)
}

func grant(permission protocol.Permission, mapName string) registry.Command {
	return changeUser(registry.UserGrant, "ann", permission, mapName, "")
}

func revoke(mapName string) registry.Command {
	return changeUser(registry.UserRevoke, "ann", "", mapName, "")
}

func TestUserAdd_NeverChangesExistingUser(t *testing.T) {
	f := newGrantFixture(t)
	before := f.Reg
	same := changeUser(registry.UserAdd, "ann", protocol.PermWrite, "orders", "other")
	f.MustApply(same)
	require.Equal(t, before.Users, f.Reg.Users)

	f.RequireRejected(problem.StaleVersion, changeUser(registry.UserAdd, "ann", protocol.PermWrite, protocol.AllMaps, "p"))
	f.RequireRejected(problem.StaleVersion, changeUser(registry.UserAdd, "ann", protocol.PermWrite, "prices", "p"))
	f.RequireRejected(problem.StaleVersion, changeUser(registry.UserAdd, "ann", protocol.PermRead, "orders", "p"))
	for _, change := range []registry.Command{grant(protocol.PermRead, "prices"), revoke("orders"), revoke("prices")} {
		f.MustApply(change)
		f.RequireRejected(problem.StaleVersion, same)
	}
}

func TestUserGrants_ChangeIndependently(t *testing.T) {
	f := newGrantFixture(t)
	f.MustApply(grant(protocol.PermWrite, "prices"))
	f.MustApply(grant(protocol.PermRead, "prices"))
	require.Contains(t, eventlog.Describe(f.LastEvent()).Message, "user ann was granted read permission for map prices (previously write)")
	require.True(t, f.can(protocol.PermWrite, 7))
	require.False(t, f.can(protocol.PermWrite, 8))

	f.MustApply(revoke("orders"))
	require.Contains(t, eventlog.Describe(f.LastEvent()).Message, "write permission for map orders was revoked from user ann")
	require.False(t, f.can(protocol.PermRead, 7))
	require.True(t, f.can(protocol.PermRead, 8))

	f.MustApply(revoke("prices"))
	require.False(t, f.can(protocol.PermRead, 8))
	require.Equal(t, []protocol.BackupUser{{Name: "ann", Passwords: [][]byte{[]byte("p")}}}, registry.BackupMetadata(f.Reg).Users)
}

func TestUserGrants_RejectInvalidChanges(t *testing.T) {
	f := newGrantFixture(t)
	f.RequireRejected(problem.BadRequest, grant(protocol.PermRead, ""))
	f.RequireRejected(problem.BadRequest, grant("", "prices"))
	f.RequireRejected(problem.BadRequest, grant(protocol.PermAdmin, "prices"))
	f.RequireRejected(problem.NoSuchMap, grant(protocol.PermRead, "missing"))
	f.RequireRejected(problem.NotFound, revoke("prices"))
	f.RequireRejected(problem.NotFound, revoke(protocol.AllMaps))

	f.MustApply(grant(protocol.PermRead, protocol.AllMaps))
	require.Contains(t, f.RequireRejected(problem.NotFound, revoke("prices")), "cannot exclude")
}

func TestUserGrants_AreLimited(t *testing.T) {
	f := newGrantFixture(t)
	bob := protocol.User{Name: "bob"}
	for i := range registry.MaxGrants - 2 {
		bob.Grants = append(bob.Grants, protocol.Grant{Permission: protocol.PermRead, Map: fmt.Sprintf("m%05d", i), MapID: 99})
	}
	f.Reg.Users.List = append(f.Reg.Users.List, bob)

	f.MustApply(grant(protocol.PermRead, "prices"))
	f.RequireRejected(problem.StaleVersion, grant(protocol.PermRead, "default"))
	f.RequireRejected(problem.StaleVersion, changeUser(registry.UserAdd, "eve", protocol.PermRead, "default", "p"))
	f.MustApply(grant(protocol.PermWrite, "prices"))
}

func TestUserGrants_OnlyRestoreTransfersThem(t *testing.T) {
	f := newGrantFixture(t)
	f.MustApply(grant(protocol.PermRead, "prices"))
	for id, name := range map[protocol.MapID]string{7: "orders", 8: "prices"} {
		f.MustApply(registry.Command{DropMap: &registry.DropMap{Map: id, Name: name}})
		f.createMap(id+10, name)
	}
	f.Reg.History = nil
	require.False(t, f.can(protocol.PermRead, 17))
	require.True(t, f.Reg.Grants("ann")[0].Deleted)
	require.Equal(t, map[string][]string{"orders": {"ann"}, "prices": {"ann"}}, f.Reg.OrphanedGrants())
	require.Empty(t, registry.BackupMetadata(f.Reg).Users[0].Grants)

	orphaned := f.Reg
	restore := registry.Command{EndRestore: &registry.EndRestore{Regrant: []protocol.MapID{17, 18}}}
	f.RequireRejected(problem.StaleVersion, registry.Command{EndRestore: &registry.EndRestore{Regrant: []protocol.MapID{17, 99}}})
	f.MustApply(restore)
	require.Greater(t, f.Reg.Users.Version, orphaned.Users.Version)
	require.Equal(t, []protocol.Grant{
		{Permission: protocol.PermWrite, Map: "orders", MapID: 17}, {Permission: protocol.PermRead, Map: "prices", MapID: 18},
	}, f.Reg.Users.List[0].Grants)

	// A grant that is revoked during the restore stays revoked.
	f.Reg = orphaned
	f.MustApply(revoke("orders"))
	f.MustApply(restore)
	require.False(t, f.can(protocol.PermRead, 17))
}

// A rebuild has renamed ann's map, because another one has the same name.
func TestUserGrants_FollowRenamedMap(t *testing.T) {
	f := newGrantFixture(t)
	renamed := f.Reg.Maps[7]
	renamed.Name = "orders-7"
	f.Reg.Maps[7] = renamed
	f.createMap(9, "orders")

	f.MustApply(registry.Command{EndRestore: &registry.EndRestore{Regrant: []protocol.MapID{9}}})
	require.False(t, f.can(protocol.PermRead, 9))
	require.Equal(t, "orders-7", f.Reg.Grants("ann")[0].Map)
	require.Equal(t, "orders-7", registry.BackupMetadata(f.Reg).Users[0].Grants[0].Map)

	f.MustApply(revoke("orders-7"))
	require.False(t, f.can(protocol.PermRead, 7))
}

func TestUserGrants_KeepLastNameOfDeletedMap(t *testing.T) {
	f := newGrantFixture(t)
	renamed := f.Reg.Maps[7]
	renamed.Name = "orders-7"
	f.Reg.Maps[7] = renamed
	version := f.Reg.Users.Version
	f.MustApply(registry.Command{DropMap: &registry.DropMap{Map: 7, Name: "orders-7"}})
	require.Equal(t, version, f.Reg.Users.Version, "a newer list on the nodes must remain newer")
	f.createMap(9, "orders")

	f.MustApply(registry.Command{EndRestore: &registry.EndRestore{Regrant: []protocol.MapID{9}}})

	require.False(t, f.can(protocol.PermRead, 9))
}
