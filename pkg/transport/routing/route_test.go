package routing

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

func TestRoute_ListsAsyncStandbyOnlyAsPrimary(t *testing.T) {
	nodes := []wire.NodeInfo{{Name: "a", UUID: "A", Address: "a:1"}, {Name: "far", UUID: "F", Address: "far:1"}}
	for primary, want := range map[protocol.UUID][]string{"A": {"m:1", "a:1"}, "F": {"m:1", "a:1", "far:1"}} {
		cfg := protocol.MapConfig{Primary: protocol.ReplicaIncarnation{UUID: primary}, AsyncStandbys: []protocol.UUID{"F"}}
		v := NewRoute("c", cfg, nodes, []string{"m:1"})
		require.Equal(t, want, v.Processes())
	}
}
