package rebuild

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// survivors returns the evidence of two nodes that know each other and have lost their registry. b is one record ahead.
func survivors() []NodeEvidence {
	node := func(name, other string, seq protocol.Seq) NodeEvidence {
		return NodeEvidence{
			Running: true,
			Cluster: "lost", Name: name, UUID: protocol.UUID(name + "1"), Address: name + ":1",
			KnownPeers: map[string]protocol.UUID{other: protocol.UUID(other + "1")},
			Maps:       []protocol.MapReport{{Epoch: 3, Version: 12, Position: protocol.Position{Epoch: 3, Seq: seq}}},
		}
	}
	return []NodeEvidence{node("a", "b", 100), node("b", "a", 101)}
}

func emptyRegistry() registry.Registry {
	return registry.Registry{Cluster: "new", Settings: protocol.DefaultSettings()}
}

func TestRebuild_PromotesLongestJournalAboveKnownEpochs(t *testing.T) {
	command, err := Plan(emptyRegistry(), survivors(), Request{Reason: "disks lost"})
	require.NoError(t, err)
	require.Equal(t, "lost", command.Cluster)
	require.Empty(t, command.Loss)
	require.Equal(t, []registry.RebuildMap{{
		Name: protocol.DefaultMapName, Primary: protocol.ReplicaIncarnation{UUID: "b1"},
		Epoch: 4 + EpochBump, Version: 13 + EpochBump, Members: []protocol.UUID{"b1", "a1"},
	}}, command.Maps)
}

func TestRebuild_RequiresForceIfWritesMayBeLost(t *testing.T) {
	for risk, change := range map[string]func([]NodeEvidence) []NodeEvidence{
		"b ends at": func(e []NodeEvidence) []NodeEvidence { return e },
		"b is known to a but has sent no heartbeat": func(e []NodeEvidence) []NodeEvidence { return e[:1] },
		"b is the serving primary":                  func(e []NodeEvidence) []NodeEvidence { e[1].Maps[0].Serving = true; return e },
		"a has restarted":                           func(e []NodeEvidence) []NodeEvidence { e[0].Maps[0].Version = 0; return e },
		"a has restarted and": func(e []NodeEvidence) []NodeEvidence { // only one of its maps lacks a configuration
			e[0].Maps = append(e[0].Maps, protocol.MapReport{Map: 1, Epoch: 2, Position: protocol.Position{Epoch: 2, Seq: 5}})
			return e
		},
	} {
		t.Run(risk, func(t *testing.T) {
			req, evidence := Request{Node: "a", Reason: "disks lost"}, change(survivors())
			_, err := Plan(emptyRegistry(), evidence, req)
			require.Equal(t, problem.WouldLoseData, problem.CodeOf(err))
			req.Force = true
			command, err := Plan(emptyRegistry(), evidence, req)
			require.NoError(t, err)
			require.Contains(t, command.Loss, risk)
		})
	}
}

func TestRebuild_RequiresForceIfUnregisteredReplicaIsMissing(t *testing.T) {
	for name, config := range map[string]protocol.MapConfig{
		"in sync": {InSync: []protocol.UUID{"old"}, Members: []protocol.UUID{"a1", "b1"}},
		"member":  {InSync: []protocol.UUID{"a1"}, Members: []protocol.UUID{"a1", "b1", "old"}},
	} {
		t.Run(name, func(t *testing.T) {
			evidence := survivors()
			evidence[0].AddUnregisteredPeers(config.AppendHolders(nil))
			require.Equal(t, map[string]protocol.UUID{"b": "b1", "old": "old"}, evidence[0].KnownPeers)
			command, err := Plan(emptyRegistry(), evidence, Request{Reason: "disks lost", Force: true})
			require.NoError(t, err)
			require.Equal(t, "data directory old is known to a but has sent no heartbeat", command.Loss)
		})
	}
}

// a has restarted and has its configuration from the stale registry. As a former primary, it may have added a replica
// that b has never heard of.
func TestRebuild_RequiresForceIfAnyReplicaHasOnlyStalePeers(t *testing.T) {
	stale := emptyRegistry()
	stale.Cluster, stale.Maps = "lost", map[protocol.MapID]protocol.MapConfig{protocol.DefaultMap: {Epoch: 3, Version: 10}}
	evidence := survivors()
	evidence[0].Maps[0].Version, evidence[0].Generation = 10, protocol.Generation{ID: "newer", Count: 9}
	_, err := Plan(stale, evidence, Request{Reason: "old image"})
	require.ErrorContains(t, err, "a may know the other nodes only from this stale registry")

	evidence[1].Maps[0].Serving = true
	_, err = Plan(stale, evidence, Request{Reason: "old image"})
	require.NoError(t, err, "a serving primary knows every replica of its epoch")
}

func TestRebuild_RejectsClonedDataDirectoryDespiteForce(t *testing.T) {
	evidence := survivors()
	evidence[1].UUID = "a1"
	_, err := Plan(emptyRegistry(), evidence, Request{Reason: "disks lost", Force: true})
	require.Equal(t, problem.DuplicateNode, problem.CodeOf(err))
}
