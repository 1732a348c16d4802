package registry_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

func withLevel(u protocol.UUID, incarnation uint64, level protocol.FeatureLevel) registry.Command {
	c := registrytest.Register(u, incarnation)
	c.Register.Node.Build.FeatureLevel = level
	return c
}

func TestFeatureLevel_RisesToCommonLevel(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A")
	var last protocol.UUID
	for _, n := range c.Reg.Nodes {
		c.RequireRejected(problem.StaleVersion, registry.Command{RaiseLevel: 1})
		c.MustApply(withLevel(n.UUID, 2, 2))
		last = n.UUID
	}
	require.EqualValues(t, 1, c.Reg.NextLevel(1))
	require.EqualValues(t, 2, c.Reg.NextLevel(3))
	c.MustApply(registry.Command{RaiseLevel: 2})
	for _, to := range []protocol.FeatureLevel{1, 2, 3} {
		c.RequireRejected(problem.StaleVersion, registry.Command{RaiseLevel: to})
	}
	older := withLevel(last, 3, 1)
	c.RequireRejected(problem.UnsupportedVersion, older)
	c.RequireRejected(problem.UnsupportedVersion, registry.Command{Rebuild: &registry.Rebuild{Nodes: []registry.NodeEntry{older.Register.Node}}})
	c.MustApply(withLevel(last, 3, 2))
	c.MustApply(withLevel(last, 4, 3))
}

func TestFeatureLevel_StaysInUnusedRegistry(t *testing.T) {
	require.Zero(t, registry.Registry{Cluster: "c"}.NextLevel(1))
}
