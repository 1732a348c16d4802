package server

import (
	"math"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// An assignment that was under way for long changes nothing, whether a record is newer since
// or only the settings.
func TestAnOldWordIsNotLearnt(t *testing.T) {
	assignment := func(version protocol.Version, event uint64) *wire.Assignment {
		return &wire.Assignment{Event: event, Maps: []protocol.MapConfig{{Version: version}}}
	}
	latest := assignment(7, 20)
	for _, c := range []struct {
		assignment *wire.Assignment
		learnt     bool
	}{
		{assignment(7, 20), true},
		{assignment(7, 21), true},
		{assignment(8, 3), false}, // a registry that is rebuilt goes on above the events of the lost one
		{assignment(7, 19), false},
	} {
		n := newTestNode(t)
		n.cacheAssignment(latest)
		n.cacheAssignment(c.assignment)
		require.Equal(t, c.learnt, n.registry.Load() == c.assignment)
	}
}

// Each of these numbers only grows, so one that is false would count as the newest for
// ever.
func TestAnImpossibleNumberIsNotLearnt(t *testing.T) {
	record := func(v protocol.Version, e protocol.Epoch) []protocol.MapConfig {
		return []protocol.MapConfig{{Version: v, Epoch: e}}
	}
	for what, a := range map[string]*wire.Assignment{
		"epoch":   {Maps: record(1, math.MaxUint64)},
		"version": {Maps: record(math.MaxUint64, 1)},
		"event":   {Maps: record(1, 1), Event: math.MaxUint64},
	} {
		a.V, a.Cluster = wire.Format, "c-1"
		n := newTestNode(t)
		err := n.applyAssignment(a, true)
		require.Regexp(t, "no cluster reaches|implausibl", err, what)
		require.Equal(t, problem.BadRequest, problem.CodeOf(err))
		require.Nil(t, n.registry.Load())
	}
}

func TestARecordIsFoundInAnyOrder(t *testing.T) {
	for _, ids := range [][]protocol.MapID{{0, 3, 5, 9}, {9, 5, 3, 0}, {5, 0, 9, 3}} {
		a := &wire.Assignment{}
		for _, id := range ids {
			a.Maps = append(a.Maps, protocol.MapConfig{Map: id, Version: protocol.Version(id + 1)})
		}
		for _, id := range ids {
			require.Equal(t, protocol.Version(id+1), configOf(a, id).Version, "%d in %v", id, ids)
		}
		for _, id := range []protocol.MapID{1, 10} {
			require.Zero(t, configOf(a, id), "%d in %v", id, ids)
		}
	}
	require.Zero(t, configOf(&wire.Assignment{}, 0))
}
