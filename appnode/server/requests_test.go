package server

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/routing"
	"understudy.example/pkg/transport/wire"
)

// A node forwards requests according to its latest assignment.
func TestRoute_FollowsLatestAssignment(t *testing.T) {
	n := newTestNode(t)
	n.monitors.seeds = []string{"m1:8080"}
	n.registry.self.Address = "app1:8081"
	self := n.dir.UUID()
	emptyRoute, changed := n.router.route(protocol.DefaultMap)
	require.Zero(t, emptyRoute.Primary)
	require.Equal(t, []string{"m1:8080", "app1:8081"}, emptyRoute.Processes(), "a monitor may know more")
	require.Zero(t, emptyRoute.Standby)

	config := protocol.MapConfig{
		Version: 3, Epoch: 2, Primary: protocol.ReplicaIncarnation{UUID: "u2"},
		Members: []protocol.UUID{"u2", self, "u3"}, InSync: []protocol.UUID{"u2", "u3"},
	}
	nodes := []wire.NodeInfo{{Name: "app2", UUID: "u2", Address: "app2:8081"}, {Name: "app3", UUID: "u3", Address: "app3:8081"}}
	applyConfig := func() {
		n.assignments.cache(&wire.Assignment{LastEventID: uint64(config.Version), Maps: []protocol.MapConfig{config}, Nodes: nodes})
	}
	applyConfig()
	<-changed
	route, changed := n.router.route(protocol.DefaultMap)
	require.Equal(t, wire.PrimaryEvent{Name: "app2", Address: "app2:8081", Epoch: 2, Version: 3}, route.Primary)
	require.Equal(t, []string{"m1:8080", "app1:8081", "app2:8081", "app3:8081"}, route.Processes())
	require.Equal(t, routing.Target{Name: "app3", Address: "app3:8081", Epoch: 2}, route.Standby, "this node is not in sync")

	config.Version, config.InSync = 4, []protocol.UUID{"u2", "u3", self}
	applyConfig()
	<-changed
	route, _ = n.router.route(protocol.DefaultMap)
	require.Equal(t, "app1", route.Standby.Name, "the local replica is preferred")

	config.Version, config.Epoch, config.Primary = 5, 3, protocol.ReplicaIncarnation{UUID: self, Incarnation: n.dir.Incarnation()}
	applyConfig()
	nodes = append(nodes, wire.NodeInfo{Name: "app1", UUID: self, Address: "app1:80"}) // this node's former address
	applyConfig()
	route, _ = n.router.route(protocol.DefaultMap)
	require.Equal(t, wire.PrimaryEvent{Name: "app1", Address: "app1:8081", Epoch: 3, Version: 5}, route.Primary)
	for name, want := range map[string]string{"app1": "app1:8081", "app2": "app2:8081", "app9": ""} {
		address, ok := route.Address(name)
		require.Equal(t, want, address)
		require.Equal(t, want != "", ok)
	}
}

// A client must not conclude that a map does not exist just because this node has not learned of it yet.
func TestMapLookup_DistinguishesUnknownFromMissing(t *testing.T) {
	n := newTestNode(t)
	requireCode := func(code problem.Code, id protocol.MapID, detail string) {
		t.Helper()
		_, endpointErr := n.endpoint.Maps.Client(id)
		for _, err := range []error{endpointErr, localService{n.router, id}.CheckServing(t.Context())} {
			require.Equal(t, code, problem.CodeOf(err))
			require.ErrorContains(t, err, detail)
		}
	}
	const notYetKnown = "map is not yet known to app1: retry shortly"
	_, err := n.registry.lookupMap("orders")
	require.EqualError(t, err, notYetKnown)
	requireCode(problem.NoPrimary, 7, notYetKnown)
	require.Empty(t, n.endpoint.Maps.All(), "a client would be retained for the lifetime of the node")

	n.assignments.cache(&wire.Assignment{Maps: []protocol.MapConfig{{Map: 7, Name: "orders"}}, Dropped: []protocol.MapID{8}})
	id, err := n.registry.lookupMap("orders")
	require.NoError(t, err)
	require.EqualValues(t, 7, id)
	require.Equal(t, problem.NotPrimary, problem.CodeOf(localService{n.router, 7}.CheckServing(t.Context())))
	_, err = n.registry.lookupMap("users")
	require.Equal(t, problem.NoSuchMap, problem.CodeOf(err))
	requireCode(problem.NoSuchMap, 8, "the map was dropped")
	requireCode(problem.NoPrimary, 9, notYetKnown)
}
