package server

import (
	"math"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// A delayed assignment has no effect, whether a map configuration or only the settings have changed since.
func TestCacheAssignment_IgnoresStaleAssignment(t *testing.T) {
	assignment := func(version protocol.Version, event uint64) *wire.Assignment {
		return &wire.Assignment{LastEventID: event, Maps: []protocol.MapConfig{{Version: version}}}
	}
	latest := assignment(7, 20)
	for _, c := range []struct {
		assignment *wire.Assignment
		cached     bool
	}{
		{assignment(7, 20), true},
		{assignment(7, 21), true},
		{assignment(8, 3), false}, // A rebuilt registry continues above the lost registry's events.
		{assignment(7, 19), false},
	} {
		n := newTestNode(t)
		n.assignments.cache(latest)
		n.assignments.cache(c.assignment)
		require.Equal(t, c.cached, n.registry.Load() == c.assignment)
	}
}

// These counters are monotonic, so a bogus value would remain the latest forever.
func TestApplyAssignment_RejectsImplausibleCounters(t *testing.T) {
	configs := func(v protocol.Version, e protocol.Epoch) []protocol.MapConfig {
		return []protocol.MapConfig{{Version: v, Epoch: e}}
	}
	for name, a := range map[string]*wire.Assignment{
		"epoch":   {Maps: configs(1, math.MaxUint64)},
		"version": {Maps: configs(math.MaxUint64, 1)},
		"event":   {Maps: configs(1, 1), LastEventID: math.MaxUint64},
	} {
		a.V, a.Cluster = wire.Format, "c-1"
		n := newTestNode(t)
		err := n.assignments.apply(a, true)
		require.Regexp(t, "out of range|implausibl", err, name)
		require.Equal(t, problem.BadRequest, problem.CodeOf(err))
		require.Nil(t, n.registry.Load())
	}
}

func TestFindConfig_HandlesUnsortedMaps(t *testing.T) {
	for _, ids := range [][]protocol.MapID{{0, 3, 5, 9}, {9, 5, 3, 0}, {5, 0, 9, 3}} {
		a := &wire.Assignment{}
		for _, id := range ids {
			a.Maps = append(a.Maps, protocol.MapConfig{Map: id, Version: protocol.Version(id + 1)})
		}
		for _, id := range ids {
			require.Equal(t, protocol.Version(id+1), findConfig(a, id).Version, "%d in %v", id, ids)
		}
		for _, id := range []protocol.MapID{1, 10} {
			require.Zero(t, findConfig(a, id), "%d in %v", id, ids)
		}
	}
	require.Zero(t, findConfig(&wire.Assignment{}, 0))
}

// Proxies of the previous release would otherwise use forms of requests that the node does not understand.
func TestRegistryCache_NeverReportsLessThanFloor(t *testing.T) {
	for stored := range protocol.MaxSupportedLevel + 1 {
		c := newRegistryCache(wire.NodeInfo{}, protocol.Users{}, stored)
		require.False(t, c.advanceLevel(0), "a rebuilt registry")
		require.Equal(t, max(stored, protocol.LevelRedisWrites), c.level())
	}
}
