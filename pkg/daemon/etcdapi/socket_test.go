package etcdapi

import (
	"context"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/coder/websocket"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// dial opens a WebSocket for a call.
func (s *scene) dial(call string) *websocket.Conn {
	s.t.Helper()
	c, res, err := websocket.Dial(s.t.Context(), s.gateway()+"/v3/"+call, nil)
	require.NoError(s.t, err)
	require.Equal(s.t, http.StatusSwitchingProtocols, res.StatusCode)
	c.SetReadLimit(-1)
	s.t.Cleanup(func() { _ = c.CloseNow() })
	return c
}

// say sends a message.
func say(t *testing.T, c *websocket.Conn, text string) {
	t.Helper()
	require.NoError(t, c.Write(t.Context(), websocket.MessageText, []byte(text)))
}

// hear returns the next message.
func hear(t *testing.T, c *websocket.Conn) string {
	t.Helper()
	kind, text, err := c.Read(t.Context())
	require.NoError(t, err)
	require.Equal(t, websocket.MessageText, kind)
	return strings.ReplaceAll(string(text), " ", "")
}

func TestWatchesOverAWebSocket(t *testing.T) {
	s := newScene(t)
	c := s.dial("watch")
	say(t, c, `{"create_request": {"key": "YQ=="}}`)
	require.Contains(t, hear(t, c), `"revision":"1","raft_term":"7"},"created":true}}`)
	say(t, c, `{"create_request": {"key": "Yg=="}}`)
	require.Contains(t, hear(t, c), `"watch_id":"1","created":true}}`)
	s.put("b=1")
	require.Contains(t, hear(t, c), `"watch_id":"1","events":[{"kv":{"key":"Yg=="`)
	s.put("a=2")
	require.Contains(t, hear(t, c), `"events":[{"kv":{"key":"YQ=="`)
	say(t, c, `{"cancel_request": {"watch_id": 1}}`)
	require.Contains(t, hear(t, c), `"watch_id":"1","canceled":true}}`)
	require.NoError(t, c.Close(websocket.StatusNormalClosure, ""))
	require.Eventually(t, func() bool { return s.api.watches.Used() == 0 }, 10*time.Second, time.Millisecond)
}

func TestTheEndOfAWebSocket(t *testing.T) {
	s := newScene(t)
	_, err := s.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: 7, TTL: 60})
	require.NoError(t, err)
	for name, c := range map[string]struct {
		says string
		last string
		code websocket.StatusCode
	}{
		"longest":  {padded(maxMessage), `"TTL":"60"}}`, -1},
		"too long": {padded(maxMessage + 1), "", websocket.StatusMessageTooBig},
		"no JSON":  {"x", `thebodyisnottheJSONofthiscall`, websocket.StatusNormalClosure},
	} {
		t.Run(name, func(t *testing.T) {
			conn := s.dial("lease/keepalive")
			say(t, conn, c.says)
			if c.last != "" {
				require.Contains(t, hear(t, conn), c.last)
			}
			if c.code > 0 {
				_, _, err := conn.Read(t.Context())
				require.Equal(t, c.code, websocket.CloseStatus(err), "%v", err)
			}
		})
	}
	conn := s.dial("watch")
	say(t, conn, `{"create_request": {"key": "YQ=="}}`)
	hear(t, conn)
	s.api.end()
	require.Contains(t, hear(t, conn), `"message":"etcdserver:serverstopped"`)
	_, _, err = conn.Read(t.Context())
	require.Equal(t, websocket.StatusNormalClosure, websocket.CloseStatus(err))
}

func TestOnlyStreamsHaveWebSockets(t *testing.T) {
	s := newScene(t)
	_, res, err := websocket.Dial(t.Context(), s.gateway()+"/v3/kv/range", nil)
	require.Error(t, err)
	require.Equal(t, http.StatusNotImplemented, res.StatusCode)
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	s.api.Shutdown(ctx)
	_, res, err = websocket.Dial(t.Context(), s.gateway()+"/v3/watch", nil)
	require.Error(t, err)
	require.Equal(t, http.StatusServiceUnavailable, res.StatusCode)
}
