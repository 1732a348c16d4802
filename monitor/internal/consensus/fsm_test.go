package consensus

import (
	"testing"

	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

func TestApplyBatch_StopsAtUnreadableCommand(t *testing.T) {
	entry := func(index uint64, c registry.Command) *raft.Log {
		data, err := encodeCommand(c)
		require.NoError(t, err)
		return &raft.Log{Index: index, Data: data}
	}
	event := registry.Command{RecordEvent: &registry.HistoryEvent{Kind: "note"}}
	changes := 0
	m := newFSM(protocol.BuildInfo{}, func(registry.Registry) { changes++ })
	got := m.ApplyBatch([]*raft.Log{
		entry(1, event),
		{Index: 2, Type: raft.LogConfiguration, Data: []byte("members")},
		entry(3, registry.Command{}),
		entry(4, event),
		{Index: 5, Data: []byte("damaged")},
		entry(6, event),
	})
	state := *m.state.Load()
	require.Len(t, state.History, 2)
	require.Equal(t, 1, changes)
	require.EqualValues(t, 4, m.applied.Load())
	first := got[0].(outcome)
	require.Equal(t, outcome{state: first.state}, first)
	require.Equal(t, state.History[:1], first.state.History)
	require.Equal(t, problem.BadRequest, problem.CodeOf(got[2].(outcome).rejection))
	require.Equal(t, outcome{state: state}, got[3])
	require.ErrorContains(t, got[4].(outcome).err, "log entry 5")
	require.ErrorContains(t, got[5].(outcome).err, "log entry 5")
}

// A restore looks up its map in the returned state. If a later command had deleted the map, it would use the default
// map.
func TestApplyBatch_ReturnsStateAfterEachCommand(t *testing.T) {
	node := registry.NodeEntry{Name: "app1", UUID: "u1", Incarnation: protocol.Incarnation{Count: 1, Nonce: "n"}, Address: "app1:1"}
	primary := protocol.ReplicaIncarnation{UUID: node.UUID, Incarnation: node.Incarnation}
	change := protocol.ChangeInSync{Map: 7, Version: 2, Epoch: 2, Primary: primary, InSync: []protocol.UUID{node.UUID}}
	commands := []registry.Command{
		{Init: &registry.Init{Cluster: "c1", Settings: protocol.DefaultSettings()}},
		{Register: &registry.Register{Node: node, Empty: true}},
		{CreateMap: &registry.CreateMap{Map: 7, Name: "shop", Nodes: []protocol.ReplicaIncarnation{primary}}},
		{RaiseEpoch: &registry.RaiseEpoch{Map: 7, Version: 1}},
		{ChangeInSync: &change},
		{DropMap: &registry.DropMap{Map: 7, Name: "shop"}},
	}
	var logs []*raft.Log
	for i, c := range commands {
		data, err := encodeCommand(c)
		require.NoError(t, err)
		logs = append(logs, &raft.Log{Index: uint64(i + 1), Data: data})
	}
	var versions []protocol.Version
	for _, got := range newFSM(protocol.BuildInfo{}, func(registry.Registry) {}).ApplyBatch(logs) {
		require.NoError(t, got.(outcome).rejection)
		versions = append(versions, got.(outcome).state.Maps[7].Version)
	}
	require.Equal(t, []protocol.Version{0, 0, 1, 2, 3, 0}, versions)
}
