package agreement

import (
	"testing"

	"github.com/hashicorp/raft"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

func TestABatchEndsAtACommandThatCannotBeRead(t *testing.T) {
	entry := func(index uint64, c registry.Command) *raft.Log {
		data, err := encodeCommand(c)
		require.NoError(t, err)
		return &raft.Log{Index: index, Data: data}
	}
	note := registry.Command{Note: &registry.HistoryEvent{Kind: "note"}}
	changes := 0
	m := newMachine(protocol.Program{}, func(registry.Registry) { changes++ })
	got := m.ApplyBatch([]*raft.Log{
		entry(1, note),
		{Index: 2, Type: raft.LogConfiguration, Data: []byte("members")},
		entry(3, registry.Command{}),
		entry(4, note),
		{Index: 5, Data: []byte("damaged")},
		entry(6, note),
	})
	state := *m.state.Load()
	require.Len(t, state.History, 2)
	require.Equal(t, 1, changes)
	require.EqualValues(t, 4, m.applied.Load())
	require.Equal(t, outcome{state: state}, got[0])
	require.Equal(t, problem.BadRequest, got[2].(outcome).refusal.Code)
	require.Equal(t, outcome{state: state}, got[3])
	require.ErrorContains(t, got[4].(outcome).err, "log entry 5")
	require.ErrorContains(t, got[5].(outcome).err, "log entry 5")
}
