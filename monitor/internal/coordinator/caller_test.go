package coordinator

import (
	"bytes"
	"encoding/json"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/largest"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/heartbeat"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// An oversized message would be rejected for as long as the cluster stays in this state.
func TestMessages_LargestAreAccepted(t *testing.T) {
	testsize.FullOnly(t)
	reg := largest.Registry(t)
	assignment, beat := newAssignment(reg), largest.Heartbeat(reg)
	text, err := json.Marshal(beat)
	require.NoError(t, err)

	t.Run("heartbeat and response", func(t *testing.T) {
		receiver := new(heartbeat.Receiver)
		monitor := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			_ = receiver.Serve(w, r, func([]byte, *protocol.NodeReport) (*wire.Assignment, error) { return assignment, nil })
		}))
		defer monitor.Close()
		node := &heartbeat.Sender{Dial: new(net.Dialer).DialContext, Monitor: strings.TrimPrefix(monitor.URL, "http://"), Timeout: time.Minute}
		defer node.Close()
		got, err := node.Send(t.Context(), heartbeat.Message{Beat: text, Maps: &beat.NodeReport})
		require.NoError(t, err)
		require.Equal(t, assignment, got)
	})

	t.Run("end of a restore", func(t *testing.T) {
		var end wire.EndRestore
		visible := reg
		visible.Maps = map[protocol.MapID]protocol.MapConfig{}
		for id, config := range reg.Maps {
			visible.Maps[id] = protocol.MapConfig{Name: config.Name}
			end.Maps = append(end.Maps, id)
		}
		end.Regrant = end.Maps
		end.Metadata = new(registry.BackupMetadata(visible))

		text, err := json.Marshal(end)
		require.NoError(t, err)
		require.Equal(t, registry.MaxGrants, bytes.Count(text, []byte(`"permission"`)))
		require.LessOrEqual(t, len(text), wire.MaxAdminRequest)
	})

	t.Run("events", func(t *testing.T) {
		for _, e := range []any{reg.History[0], wire.PrimaryEvent{
			Cluster: reg.Cluster, MapName: largest.Name(0), Name: largest.Name(0), Address: largest.Address(0),
		}} {
			text, err := json.Marshal(e)
			require.NoError(t, err)
			got, err := httpx.NewEventReader(bytes.NewReader(httpx.AppendEvent(nil, "1", "e", text)), wire.MaxEvent).Next()
			require.NoError(t, err)
			require.Equal(t, text, got.Data)
		}
	})

	t.Run("probe response", func(t *testing.T) {
		node := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { _, _ = w.Write(text) }))
		defer node.Close()
		c := &caller{probeClient: node.Client()}
		got, err := c.getHeartbeat(t.Context(), strings.TrimPrefix(node.URL, "http://"))
		require.NoError(t, err)
		require.Len(t, got.Maps, len(beat.Maps))
	})
}
