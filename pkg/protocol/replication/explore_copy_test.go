package replication

import (
	"maps"
	"reflect"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// copyForExploring returns a copy of r that can be changed independently.
func (r *Replica) copyForExploring() *Replica {
	c := *r
	c.boundaries = slices.Clone(r.boundaries)
	c.out = slices.Clone(r.out)
	if g := r.primary; g != nil {
		h := *g
		h.state = &c.state
		h.peers = make(map[protocol.UUID]*peer, len(g.peers))
		for u, p := range g.peers {
			q := *p
			h.peers[u] = &q
		}
		h.request.set = slices.Clone(g.request.set)
		h.request.added = maps.Clone(g.request.added)
		h.appends.entries = slices.Clone(g.appends.entries)
		c.primary = &h
	}
	return &c
}

// This test fails when one of these types gets a new field. Then check that
// copyForExploring copies it if it is shared, and that the fingerprint includes it if
// it changes the behaviour.
func TestExplorationKnowsEveryField(t *testing.T) {
	for _, c := range []struct {
		of     any
		fields int
	}{
		{Replica{}, 5},
		{state{}, 12},
		{Primary{}, 14},
		{peer{}, 20},
		{changeRequest{}, 4},
		{follow{}, 4},
		{rounds{}, 2},
		{appendTimes{}, 1},
		{slowness{}, 5},
		{protocol.MapConfig{}, 16}, // replicas do not read Hidden; Followers stays empty here
		{registry.NodeEntry{}, 11}, // Program and Follower stay empty here
		{registry.Registry{}, 16},  // those from Adopted on stay empty here
	} {
		require.Equal(t, c.fields, reflect.TypeOf(c.of).NumField(), "%T has other fields than the exploration knows", c.of)
	}
}
