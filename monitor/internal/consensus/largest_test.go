package consensus

import (
	"bytes"
	"math"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/largest"
	"understudy.example/pkg/testkit/testsize"
)

// What a monitor cannot read again ends it at each start.
func TestTheLargestRegistryIsReadAgain(t *testing.T) {
	testsize.FullOnly(t)
	reg := largest.Registry(t)
	adopt := &registry.Adopt{Cluster: reg.Cluster, Reason: largest.Text(protocol.MaxReason), Heard: largest.Text(protocol.MaxDetail / 2), Loss: largest.Text(protocol.MaxDetail / 4)}
	for _, n := range reg.Nodes {
		adopt.Nodes = append(adopt.Nodes, n)
	}
	for id, r := range reg.Maps {
		adopt.Maps = append(adopt.Maps, registry.AdoptMap{Map: id, Name: r.Name, Epoch: r.Epoch, Version: r.Version, Primary: r.Primary, Members: r.Members})
	}
	for _, c := range []registry.Command{
		{Adopt: adopt},
		{TakeUsers: &reg.Users},
		{Register: &registry.Register{Node: reg.Nodes[largest.Name(0)], Committed: reg.Committed}},
	} {
		data, err := encodeCommand(c)
		require.NoError(t, err)
		got, err := decodeCommand(data, protocol.Program{Level: math.MaxUint32})
		require.NoError(t, err)
		require.Equal(t, c, got)
	}

	var file bytes.Buffer
	require.NoError(t, encodeSnapshot(&file, reg))
	got, err := decodeSnapshot(&file, protocol.Program{Level: math.MaxUint32})
	require.NoError(t, err)
	require.Len(t, got.History, registry.MaxHistory)
	require.Equal(t, reg.History[0], got.History[0])
	require.Equal(t, reg.Maps, got.Maps)
	require.Equal(t, reg.Users, got.Users)
}

func TestCommandsAreBounded(t *testing.T) {
	empty, err := encodeCommand(registry.Command{Note: &registry.HistoryEvent{}})
	require.NoError(t, err)
	room := maxCommand - (len(empty) - entryHeader)
	for _, n := range []int{room - 1, room} {
		_, err := encodeCommand(registry.Command{Note: &registry.HistoryEvent{Detail: strings.Repeat("a", n)}})
		require.NoError(t, err)
	}
	_, err = encodeCommand(registry.Command{Note: &registry.HistoryEvent{Detail: strings.Repeat("a", room+1)}})
	require.ErrorContains(t, err, "the command has 4194305 bytes, and at most 4194304 are possible")
}
