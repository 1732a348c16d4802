package failover

import (
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/monitor/failover/internal/rebuild"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
	"understudy.example/pkg/status/eventlog"
	"understudy.example/pkg/testkit/testsize"
)

// lostRegistry returns a monitor with a new, empty registry and nodes that belong to an earlier cluster. The first node
// is the serving primary of epoch 3, and all nodes know each other.
func lostRegistry(t *testing.T, names ...string) *fixture {
	t.Helper()
	f := newEmptyCluster(t)
	for i, n := range names {
		f.nodes[n] = &protocol.NodeReport{
			Cluster: "c-0", Name: n, UUID: protocol.UUID(n), Incarnation: incarnation(4), Address: n + ":1", Priority: 50,
			Maps:       []protocol.MapReport{{Epoch: 3, Version: 12, Position: protocol.Position{Epoch: 3, Seq: 100}, Serving: i == 0}},
			KnownPeers: knownPeers(n, names...),
		}
	}
	f.advance(time.Second)
	return f
}

// knownPeers returns the KnownPeers field for node self in a cluster of the named nodes.
func knownPeers(self string, names ...string) map[string]protocol.UUID {
	out := map[string]protocol.UUID{}
	for _, n := range names {
		if n != self {
			out[n] = protocol.UUID(n)
		}
	}
	return out
}

func rebuildA() RebuildRequest { return RebuildRequest{Node: "A", Reason: "disk lost", By: "ann"} }

// mustRebuild requests a rebuild, applies the resulting command and returns it.
func (f *fixture) mustRebuild(o RebuildRequest) registry.Rebuild {
	f.t.Helper()
	c, err := f.m.Rebuild(o, f.now)
	require.NoError(f.t, err, "unexpectedly rejected")
	require.NoError(f.t, f.apply(registry.Command{Rebuild: c}))
	f.runEffects()
	return *c
}

func (f *fixture) requireRebuildRejected(o RebuildRequest, code problem.Code, reason string) string {
	f.t.Helper()
	c, err := f.m.Rebuild(o, f.now)
	require.Error(f.t, err, "unexpectedly accepted")
	require.Nil(f.t, c)
	require.Equal(f.t, code, problem.CodeOf(err), err.Error())
	require.ErrorContains(f.t, err, reason)
	return err.Error()
}

// pushConfig delivers the registry's configuration to every node. Like a real replica, a node ignores an older
// configuration.
func (f *fixture) pushConfig() {
	r := f.reg.Maps[0]
	for _, n := range f.nodes {
		g := &n.Maps[0]
		if n.Cluster != f.reg.Cluster || r.Version <= g.Version || r.Epoch < g.Epoch {
			continue
		}
		g.Version, g.Epoch, g.Serving = r.Version, r.Epoch, r.Primary == protocol.ReplicaIncarnation{UUID: n.UUID, Incarnation: n.Incarnation}
		if g.Serving {
			g.Position = protocol.Position{Epoch: r.Epoch, Seq: g.Position.Seq + 1}
		}
	}
}

func TestRebuild_RecoversLostRegistry(t *testing.T) {
	f := lostRegistry(t, "A", "B", "C")
	for _, n := range []string{"A", "B", "C"} {
		err := f.m.HandleHeartbeat(*f.nodes[n], f.now)
		require.Equal(t, problem.WrongCluster, problem.CodeOf(err))
		require.ErrorContains(t, err, "understudy cluster recover")
	}
	require.Empty(t, f.reg.Nodes)
	c := f.mustRebuild(rebuildA())
	require.Empty(t, c.Loss)
	require.Equal(t, "c-0", f.reg.Cluster, "the registry assumes the nodes' cluster ID")
	require.Equal(t, protocol.MapConfig{
		Name: protocol.DefaultMapName, Version: 13 + rebuild.EpochBump, Epoch: 4 + rebuild.EpochBump, Primary: replicaID("A", 4), InSync: []protocol.UUID{"A"},
		Addresses: map[protocol.UUID]string{"A": "A:1"}, Members: []protocol.UUID{"A", "B"},
	}, f.reg.Maps[0])
	require.Len(t, f.reg.Nodes, 3)
	event := f.reg.History[len(f.reg.History)-1]
	require.Equal(t, registry.KindRebuilt, event.Kind)
	require.Equal(t, "A", event.Node)
	require.Equal(t, "the registry was rebuilt from the nodes, with A as primary; no acknowledged writes were lost "+
		"(disk lost, by ann, A at 3.100 of epoch 3, version 12, "+
		"B at 3.100 of epoch 3, version 12, C at 3.100 of epoch 3, version 12)", eventlog.Describe(event).Message)
	for _, n := range f.m.Nodes() {
		require.False(t, n.LastContact.IsZero(), "the report from before the rebuild counts")
	}
	f.pushConfig()
	f.resetEffects()
	f.advance(2 * time.Second)
	require.Empty(t, f.proposed, "no node counts as down or as new")
	require.True(t, f.rules["steady"])
	require.Empty(t, slices.Collect(f.m.admission.Rejected()))
	f.requireRebuildRejected(rebuildA(), problem.StaleVersion, "the registry is up to date")
}

// Under load, a standby's report may be more recent than the primary's and therefore show a higher position.
func TestRebuild_AcceptsServingPrimaryUnderLoad(t *testing.T) {
	f := lostRegistry(t, "A", "B")
	f.nodes["B"].Maps[0].Position.Seq++
	f.advance(100 * ms)
	require.Empty(t, f.mustRebuild(rebuildA()).Loss)
}

// A restarted empty node knows no peers, but peers with data may exist.
func TestRebuild_RequiresForceForRestartedEmptyNode(t *testing.T) {
	f := lostRegistry(t, "A")
	f.nodes["A"].Maps, f.nodes["A"].KnownPeers = []protocol.MapReport{{Epoch: 3}}, nil
	f.advance(100 * ms)
	f.requireRebuildRejected(rebuildA(), problem.WouldLoseData, "A has restarted and does not know")
}

// A node that never stored a record holds no acknowledged writes. If it is missing, starting it unblocks the rebuild.
func TestRebuild_AcceptsRestartedEmptyPeer(t *testing.T) {
	f := lostRegistry(t, "A", "B", "C")
	f.unresponsive["C"] = true
	f.advance(2 * time.Second)
	f.requireRebuildRejected(rebuildA(), problem.WouldLoseData, "C was last seen 2s ago")
	delete(f.unresponsive, "C")
	f.nodes["C"] = &protocol.NodeReport{Cluster: "c-0", Name: "C", UUID: "C", Incarnation: incarnation(5), Address: "C:1", Maps: []protocol.MapReport{{}}}
	f.advance(100 * ms)
	require.Empty(t, f.mustRebuild(rebuildA()).Loss)
}

// A node has received the configuration for its next epoch but has not persisted the epoch yet. The rebuild must not
// reuse that epoch.
func TestRebuild_NeverReusesEpoch(t *testing.T) {
	f := lostRegistry(t, "A", "B")
	f.nodes["B"].Maps[0].Version = 13
	f.advance(100 * ms)
	c := f.mustRebuild(rebuildA())
	require.Empty(t, c.Loss)
	require.Greater(t, c.Maps[0].Epoch, protocol.Epoch(4))
}

// Each case is rejected without force. With force it is accepted and reported as possible data loss.
func TestRebuild_RequiresForceOnPossibleLoss(t *testing.T) {
	for _, c := range []struct {
		name    string
		arrange func(f *fixture)
		why     string
	}{
		{"another is ahead", func(f *fixture) {
			f.nodes["A"].Maps[0].Serving = false
			f.nodes["B"].Maps[0].Position.Seq++
		}, "B ends at 3.101, and A at 3.100"},
		{"another ends in a later epoch", func(f *fixture) {
			f.nodes["B"].Maps[0] = protocol.MapReport{Epoch: 4, Version: 13, Position: protocol.Position{Epoch: 4, Seq: 90}}
		}, "B ends at 4.90, and A at 3.100"},
		{"another knows a later epoch", func(f *fixture) { f.nodes["B"].Maps[0].Epoch = 4 }, "B is at epoch 4, but A at epoch 3"},
		{"another serves", func(f *fixture) {
			f.nodes["A"].Maps[0].Serving, f.nodes["B"].Maps[0].Serving = false, true
		}, "B is the serving primary"},
		{"another is unresponsive", func(f *fixture) { f.unresponsive["B"] = true; f.advance(5 * time.Second) }, "B was last seen 5s ago"},
		{"another was never seen", func(f *fixture) { f.nodes["A"].KnownPeers = knownPeers("A", "B", "C", "D") }, "D is known to A but has sent no heartbeat"},
		{"another directory has its name", func(f *fixture) { f.nodes["A"].KnownPeers["B"] = "B-before" }, "B is known to A but has sent no heartbeat"},
		{"only another knows it", func(f *fixture) { f.nodes["B"].KnownPeers = knownPeers("B", "A", "D") }, "D is known to B but has sent no heartbeat"},
		{"it has restarted", func(f *fixture) { f.nodes["A"].Maps[0].Version = 0 }, "A has restarted and does not know"},
		{"another has restarted", func(f *fixture) { f.nodes["B"].Maps[0].Version = 0 }, "B has restarted and does not know"},
		{"another is corrupt", func(f *fixture) {
			f.nodes["B"].Maps = []protocol.MapReport{{Epoch: 3, State: protocol.StateCorrupt}}
		}, "B has a corrupt journal"},
		{"another came with an empty directory", func(f *fixture) {
			f.nodes["B"] = &protocol.NodeReport{Name: "B", UUID: "B2", Incarnation: incarnation(1), Address: "B:1"}
			f.advance(2 * time.Second)
		}, "B was last seen 2s ago"},
		{"another was replaced", func(f *fixture) {
			f.nodes["B"] = &protocol.NodeReport{
				Cluster: "c-0", Name: "B", UUID: "B2", Incarnation: incarnation(1), Address: "B:1",
				Maps: []protocol.MapReport{{Version: 12}},
			}
			f.advance(2 * time.Second)
		}, "B was last seen 2s ago"},
		{"another was replaced and is unknown to its peers", func(f *fixture) {
			f.nodes["B"] = &protocol.NodeReport{
				Cluster: "c-0", Name: "B", UUID: "B2", Incarnation: incarnation(1), Address: "B:1",
				Maps: []protocol.MapReport{{Version: 12}},
			}
			delete(f.nodes["A"].KnownPeers, "B")
			delete(f.nodes["C"].KnownPeers, "B")
			f.advance(2 * time.Second)
		}, "B was last seen 2s ago"},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := lostRegistry(t, "A", "B", "C")
			c.arrange(f)
			f.advance(100 * ms)
			reason := f.requireRebuildRejected(rebuildA(), problem.WouldLoseData, c.why)
			require.Contains(t, reason, "A at 3.100 of epoch 3", "all positions are listed")
			require.Contains(t, reason, "-force")
			o := rebuildA()
			o.Force = true
			got := f.mustRebuild(o)
			require.Contains(t, got.Loss, c.why)
			r := f.reg.Maps[0]
			require.Equal(t, r.Epoch, r.ForcedEpoch, "other replicas' history may be discarded")
			require.Equal(t, replicaID("A", 4), r.Primary)
			require.Equal(t, []protocol.UUID{"A"}, r.InSync)
			require.Greater(t, r.Epoch, protocol.Epoch(rebuild.EpochBump), "no epoch is used twice")
			require.Greater(t, r.Version, protocol.Version(rebuild.EpochBump), "offline nodes must accept the configuration")
			for _, n := range f.nodes {
				for _, g := range n.Maps {
					require.Greater(t, r.Epoch, g.Epoch)
					require.Greater(t, r.Version, g.Version)
				}
			}
			require.Contains(t, eventlog.Describe(f.reg.History[len(f.reg.History)-1]).Message, "possible data loss: ")
		})
	}
}

func TestRebuild_RejectsInvalidRequestsDespiteForce(t *testing.T) {
	for _, c := range []struct {
		name    string
		arrange func(f *fixture)
		request RebuildRequest
		code    problem.Code
		why     string
	}{
		{"no such node", func(*fixture) {}, RebuildRequest{Node: "X", Reason: "r"}, problem.NotFound, "nodes seen: A, B"},
		{
			"unresponsive node", func(f *fixture) { f.unresponsive["A"] = true; f.advance(2 * time.Second) }, rebuildA(),
			problem.NotFound, `no node named "A" is sending heartbeats`,
		},
		{"no reason", func(*fixture) {}, RebuildRequest{Node: "A", Reason: " "}, problem.BadRequest, "requires a reason"},
		{"a follower", func(f *fixture) { f.m.SetLeader(false, f.now) }, rebuildA(), problem.NoLeader, "not the leader"},
		{"grace period", func(f *fixture) { f.now = f.now.Add(time.Second); f.m.Tick(f.now) }, rebuildA(), problem.NoLeader, "retry shortly"},
		{"corrupt", func(f *fixture) { f.corrupt("A") }, rebuildA(), problem.StaleVersion, "A has a corrupt journal"},
		{"stopping", func(f *fixture) { f.nodes["A"].Stopping = true }, rebuildA(), problem.StaleVersion, "A is stopping"},
		{"duplicate target name", func(f *fixture) {
			other := *f.nodes["A"]
			other.UUID, other.Address = "A2", "elsewhere:1"
			f.nodes["another"] = &other
		}, rebuildA(), problem.DuplicateNode, "elsewhere:1"},
		{"duplicate peer name", func(f *fixture) {
			other := *f.nodes["B"]
			other.UUID, other.Address = "B2", "elsewhere:1"
			f.nodes["another"] = &other
		}, rebuildA(), problem.DuplicateNode, "two processes named B are running"},
		{"no cluster", func(f *fixture) {
			f.nodes["A"].Cluster, f.nodes["A"].Maps = "", nil
			f.nodes["A"].UUID = "A3"
			f.nodes["B"].Cluster, f.nodes["B"].Maps = "", nil
			f.advance(1500 * ms)
		}, rebuildA(), problem.BadRequest, "belongs to no cluster yet"},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := lostRegistry(t, "A", "B")
			c.arrange(f)
			if c.code != problem.NoLeader {
				f.advance(100 * ms)
			}
			c.request.Force = true
			f.requireRebuildRejected(c.request, c.code, c.why)
		})
	}
}

// A registry in use cannot be rebuilt from another cluster's nodes, nor from its own unless they report newer state.
func TestRebuild_RejectsRegistryInUse(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.requireRebuildRejected(RebuildRequest{Node: "B", Reason: "r", Force: true}, problem.StaleVersion, "the registry is up to date")
	f.nodes["S"] = &protocol.NodeReport{
		Cluster: "c-0", Name: "S", UUID: "S", Incarnation: incarnation(1), Address: "S:1",
		Maps: []protocol.MapReport{{Epoch: 9, Version: 99, Position: protocol.Position{Epoch: 9, Seq: 900}}},
	}
	f.advance(200 * ms)
	err := f.m.HandleHeartbeat(*f.nodes["S"], f.now)
	require.Equal(t, problem.WrongCluster, problem.CodeOf(err))
	require.NotContains(t, err.Error(), "cluster recover", "it is a node of another cluster")
	f.requireRebuildRejected(RebuildRequest{Node: "S", Reason: "r", Force: true}, problem.StaleVersion, "this registry is in use, with A as the primary")
	require.NotContains(t, f.rules, "bootstrap-deferred")
}

// staleByEpoch returns a monitor whose registry was restored from a backup, while the nodes are at epoch 5.
func staleByEpoch(t *testing.T) *fixture {
	t.Helper()
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	for name, n := range f.nodes {
		n.Maps = []protocol.MapReport{{Epoch: 5, Version: 40, Position: protocol.Position{Epoch: 5, Seq: 70}, Serving: name == "B"}}
		n.KnownPeers = knownPeers(name, "A", "B", "C")
	}
	f.advance(time.Second)
	require.True(t, f.rules["stale-registry"])
	f.requireBlocked("understudy cluster recover")
	return f
}

func TestRebuild_RecoversStaleRegistry(t *testing.T) {
	f := staleByEpoch(t)
	f.requireRebuildRejected(rebuildA(), problem.WouldLoseData, "B is the serving primary")
	require.NoError(t, f.apply(registrytest.Maintenance("C", true)))
	c := f.mustRebuild(RebuildRequest{Node: "B", Reason: "restored from a backup"})
	require.Empty(t, c.Loss)
	r := f.reg.Maps[0]
	require.Equal(t, protocol.Epoch(6+rebuild.EpochBump), r.Epoch)
	require.Equal(t, protocol.Version(41+rebuild.EpochBump), r.Version)
	require.Equal(t, []protocol.UUID{"B"}, r.InSync)
	require.Equal(t, []protocol.UUID{"B", "A"}, r.Members, "a node in maintenance is not assigned a replica")
	require.Equal(t, "c-1", f.reg.Cluster)
	require.Zero(t, r.ForcedEpoch)
	f.pushConfig()
	f.resetEffects()
	f.advance(time.Second)
	require.True(t, f.rules["steady"] || f.rules["under-replicated"])
	require.Empty(t, f.promotions())
}

// A node that joined after the backup is rejected until the rebuild registers it.
func TestRebuild_AddsNodesUnknownToStaleRegistry(t *testing.T) {
	f := staleByEpoch(t)
	f.nodes["D"] = &protocol.NodeReport{
		Cluster: "c-1", Name: "D", UUID: "D", Incarnation: incarnation(1), Address: "D:1", Priority: 50, KnownPeers: knownPeers("D", "A", "B", "C"),
		Maps: []protocol.MapReport{{Epoch: 5, Version: 40, Position: protocol.Position{Epoch: 5, Seq: 70}}},
	}
	f.advance(200 * ms)
	require.Equal(t, problem.StaleRegistry, problem.CodeOf(f.m.HandleHeartbeat(*f.nodes["D"], f.now)))
	require.NotContains(t, f.reg.Nodes, "D")
	f.mustRebuild(RebuildRequest{Node: "B", Reason: "restored"})
	require.Contains(t, f.reg.Nodes, "D")
	require.NotContains(t, f.reg.Maps[0].Members, protocol.UUID("D"))
}

// An unresponsive registered node may have a longer journal.
func TestRebuild_WaitsForNodesOfStaleRegistry(t *testing.T) {
	f := newFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.unresponsive["C"] = true // since before the monitor started
	for _, n := range []string{"A", "B"} {
		f.nodes[n].Maps = []protocol.MapReport{{Epoch: 5, Version: 40, Position: protocol.Position{Epoch: 5, Seq: 70}}}
	}
	f.advance(2 * time.Second)
	f.requireRebuildRejected(RebuildRequest{Node: "B", Reason: "r"}, problem.WouldLoseData, "C is registered but has sent no heartbeat")
}

// A node that was offline during the rebuild can join later, because its journal ends before the rebuild's epoch. An
// empty registry accepts only empty journals.
func TestRebuild_AdmitsMissedNodeLater(t *testing.T) {
	missedNode := protocol.NodeReport{
		Cluster: "c-0", Name: "C", UUID: "C", Incarnation: incarnation(9), Address: "C:1", Priority: 50,
		Maps: []protocol.MapReport{{Epoch: 3, Position: protocol.Position{Epoch: 3, Seq: 80}}},
	}
	f := newEmptyCluster(t)
	stray := missedNode
	stray.Cluster = "c-1"
	require.Equal(t, problem.StaleRegistry, problem.CodeOf(f.m.HandleHeartbeat(stray, f.now)), "an empty registry accepts only empty journals")
	f.runEffects()
	require.Empty(t, f.proposed)

	f = lostRegistry(t, "A", "B")
	f.mustRebuild(rebuildA())
	f.pushConfig()
	f.nodes["C"] = &missedNode
	f.advance(300 * ms)
	require.Contains(t, f.reg.Nodes, "C")
	foreign := missedNode
	foreign.Name, foreign.UUID, foreign.Cluster = "X", "X", "c-7"
	require.Equal(t, problem.WrongCluster, problem.CodeOf(f.m.HandleHeartbeat(foreign, f.now)))
	newer := missedNode
	newer.Name, newer.UUID = "Y", "Y"
	newer.Maps = []protocol.MapReport{{Epoch: f.reg.RebuildEpoch, Position: protocol.Position{Epoch: f.reg.RebuildEpoch, Seq: 200}}}
	require.Equal(t, problem.StaleRegistry, problem.CodeOf(f.m.HandleHeartbeat(newer, f.now)), "the old registry does not know this node")
}

// A new, empty cluster must not bootstrap its map while a node with another cluster's journal is running. The rebuild
// drops the nodes that had joined the new cluster.
func TestBootstrap_DeferredForLostRegistry(t *testing.T) {
	testsize.FullOnly(t)
	f := lostRegistry(t, "A", "B")
	f.addNode("e")
	f.addNode("f")
	f.advance(3 * time.Second)
	require.Zero(t, f.reg.Maps[0].Version, "clients must not find an empty map")
	require.True(t, f.rules["bootstrap-deferred"])
	f.requireBlocked("understudy cluster recover")
	f.mustRebuild(rebuildA())
	require.NotContains(t, f.reg.Nodes, "e")
	for _, n := range []string{"e", "f"} {
		f.nodes[n].Cluster = "c-1" // as assigned by the monitor
	}
	f.advance(time.Second)
	require.Contains(t, f.reg.Nodes, "e")

	f = lostRegistry(t, "A")
	f.addNode("e")
	f.addNode("f")
	f.advance(time.Second)
	_, err := f.m.CreateMap(protocol.DefaultMapName, "ann", 1, f.now)
	require.Equal(t, problem.StaleVersion, problem.CodeOf(err), "its data may be needed")
	f.unresponsive["A"] = true
	f.advance(time.Hour)
	require.Zero(t, f.reg.Maps[0].Version, "it may return")
	f.requireBlocked("A has data of cluster c-0")
	c, err := f.m.CreateMap(protocol.DefaultMapName, "ann", 1, f.now)
	require.NoError(t, err)
	require.NoError(t, f.apply(registry.Command{CreateMap: c}))
	f.advance(time.Second)
	require.Equal(t, protocol.Epoch(1), f.reg.Maps[0].Epoch, "an operator wants an empty map")
}

// The registry was restored from a backup that predates the map's first primary, so the rejected nodes belong to the
// same cluster.
func TestBootstrap_DeferredForNodesOfSameCluster(t *testing.T) {
	f := newEmptyCluster(t)
	f.nodes["A"] = &protocol.NodeReport{
		Cluster: "c-1", Name: "A", UUID: "A", Incarnation: incarnation(4), Address: "A:1",
		Maps: []protocol.MapReport{{Epoch: 3, Version: 12, Position: protocol.Position{Epoch: 3, Seq: 100}, Serving: true}},
	}
	f.advance(200 * ms)
	f.addNode("e")
	f.addNode("f")
	f.advance(3 * time.Second)
	require.Zero(t, f.reg.Maps[0].Version, "clients must not find an empty map")
	require.True(t, f.rules["bootstrap-deferred"])
	f.requireBlocked("A has a journal that this registry does not know")
}

// Only an empty member of the old map is running. The members with data may start later.
func TestBootstrap_DeferredForEmptyMember(t *testing.T) {
	f := newEmptyCluster(t)
	f.nodes["A"] = &protocol.NodeReport{
		Cluster: "c-0", Name: "A", UUID: "A", Incarnation: incarnation(4), Address: "A:1", Maps: []protocol.MapReport{{Epoch: 3, Version: 12}},
	}
	f.advance(200 * ms)
	f.addNode("e")
	f.addNode("f")
	f.advance(3 * time.Second)
	require.Zero(t, f.reg.Maps[0].Version)
	require.True(t, f.rules["bootstrap-deferred"])
}

// The old nodes return after the new map has members but before it has a primary.
func TestBootstrap_DeferredAfterMembersAreChosen(t *testing.T) {
	f := newEmptyCluster(t)
	for _, n := range []string{"e", "f"} {
		require.NoError(t, f.apply(registry.Command{Register: &registry.Register{
			Node: registry.NodeEntry{Name: n, UUID: protocol.UUID("u" + n), Incarnation: incarnation(1), Address: n + ":1"}, Empty: true,
		}}))
	}
	require.NoError(t, f.apply(registry.Command{SetMembers: &registry.SetMembers{Members: []protocol.UUID{"ue", "uf"}}}))
	f.nodes["A"] = &protocol.NodeReport{
		Cluster: "c-0", Name: "A", UUID: "A", Incarnation: incarnation(4), Address: "A:1",
		Maps: []protocol.MapReport{{Epoch: 3, Version: 12, Position: protocol.Position{Epoch: 3, Seq: 100}}},
	}
	f.advance(200 * ms)
	f.addNode("e")
	f.addNode("f")
	f.advance(2 * time.Second)
	require.Zero(t, f.reg.Maps[0].Epoch)
	require.True(t, f.rules["bootstrap-deferred"])
}

// A node that joined the interim registry may stay after the rebuild if it is empty, but not if it has data.
func TestRebuild_KeepsEmptyNodeOfInterimRegistry(t *testing.T) {
	f := newEmptyCluster(t)
	f.nodes["A"] = &protocol.NodeReport{
		Cluster: "c-0", Name: "A", UUID: "A", Incarnation: incarnation(4), Address: "A:1", KnownPeers: knownPeers("A"),
		Maps: []protocol.MapReport{{Epoch: 3, Version: 12, Position: protocol.Position{Epoch: 3, Seq: 100}}},
	}
	f.nodes["B"] = &protocol.NodeReport{Cluster: f.reg.Cluster, Name: "B", UUID: "B", Incarnation: incarnation(1), Address: "B:1"}
	f.advance(2 * time.Second)
	former := f.reg.Cluster
	f.mustRebuild(rebuildA())
	require.Equal(t, "c-0", f.reg.Cluster)
	require.Equal(t, former, f.reg.FormerCluster)
	f.advance(2 * time.Second)
	require.Contains(t, f.reg.Nodes, "B")
	f.nodes["C"] = &protocol.NodeReport{
		Cluster: former, Name: "C", UUID: "C", Incarnation: incarnation(1), Address: "C:1",
		Maps: []protocol.MapReport{{Position: protocol.Position{Epoch: 1, Seq: 1}}},
	}
	require.Equal(t, problem.WrongCluster, problem.CodeOf(f.m.HandleHeartbeat(*f.nodes["C"], f.now)))
}
