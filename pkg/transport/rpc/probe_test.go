package rpc

import (
	"context"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// A node's rejection contains the map name, so a user could otherwise enumerate IDs to discover all names.
func TestCheckServing_RequiresMapPermission(t *testing.T) {
	withMembers(t, func(t *testing.T, f *fixture, userCtx func(string) context.Context) {
		f.server.services.CheckServing = func(context.Context, protocol.MapID, bool) error {
			return problem.Errorf(problem.NotPrimary, "app1 holds no copy of map payroll")
		}
		other := NewClient(ClientOptions{Dial: f.net.Host("a").Dial, Address: address, Conns: 1, Map: 7})
		defer other.Close()
		require.EqualError(t, other.CheckServing(userCtx("ann")),
			"user ann has no grant for this map: check that the request selects the right map, or see understudy user list")
		require.ErrorContains(t, other.CheckServing(userCtx(protocol.RootUser)), "payroll")
		require.ErrorContains(t, other.CheckServing(t.Context()), "payroll", "a member may probe any map")
		require.Equal(t, problem.NotPrimary, problem.CodeOf(f.CheckServing(userCtx("carl"))), "anyone may probe the default map")
	})
}
