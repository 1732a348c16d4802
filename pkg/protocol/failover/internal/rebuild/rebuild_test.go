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
		return NodeEvidence{Running: true, NodeReport: protocol.NodeReport{
			Cluster: "lost", Name: name, UUID: protocol.UUID(name), Address: name + ":1",
			KnownPeers: map[string]protocol.UUID{other: protocol.UUID(other)},
			Maps:       []protocol.MapReport{{Epoch: 3, Version: 12, Position: protocol.Position{Epoch: 3, Seq: seq}}},
		}}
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
		Name: protocol.DefaultMapName, Primary: protocol.ReplicaIncarnation{UUID: "b"},
		Epoch: 4 + EpochBump, Version: 13 + EpochBump, Members: []protocol.UUID{"b", "a"},
	}}, command.Maps)
}

func TestRebuild_RequiresForceIfWritesMayBeLost(t *testing.T) {
	for risk, change := range map[string]func([]NodeEvidence) []NodeEvidence{
		"b ends at": func(e []NodeEvidence) []NodeEvidence { return e },
		"b is known to a but has sent no heartbeat": func(e []NodeEvidence) []NodeEvidence { return e[:1] },
		"b is the serving primary":                  func(e []NodeEvidence) []NodeEvidence { e[1].Maps[0].Serving = true; return e },
		"a has restarted":                           func(e []NodeEvidence) []NodeEvidence { e[0].Maps[0].Version = 0; return e },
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

func TestRebuild_RejectsClonedDataDirectoryDespiteForce(t *testing.T) {
	evidence := survivors()
	evidence[1].UUID = "a"
	_, err := Plan(emptyRegistry(), evidence, Request{Reason: "disks lost", Force: true})
	require.Equal(t, problem.DuplicateNode, problem.CodeOf(err))
}
