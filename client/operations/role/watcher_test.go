package role

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/wire"
)

// The client may start before the monitors, and a node that responds on their behalf may not know about a new node yet.
func TestCheckNames_TrustsOnlyMonitorOnUnknownNode(t *testing.T) {
	for byNode, isFinal := range map[string]bool{"": true, "app1": false} {
		server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			_ = json.NewEncoder(w).Encode(wire.Cluster{SourceNode: byNode, Cluster: "c1", Nodes: []wire.NodeStatus{{Name: "app1"}}})
		}))
		t.Cleanup(server.Close)
		w := watcher{
			Node: "app3", Map: "default", Monitors: []string{server.Listener.Addr().String()}, HTTP: server.Client(),
		}
		err := w.checkNames(t.Context())
		require.Equal(t, isFinal, err != nil, "%q: %v", byNode, err)
	}
}
