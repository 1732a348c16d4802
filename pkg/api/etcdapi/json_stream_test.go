package etcdapi

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/coder/websocket"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/httpx"
)

// padded returns a keepalive message for lease 7, padded to size bytes.
func padded(size int) string {
	const open, end = `{"ID":"7","unknown":"`, `"}`
	return open + strings.Repeat("x", size-len(open)-len(end)) + end
}

func TestJSONStream_MultipleMessagesPerBody(t *testing.T) {
	f := newFixture(t)
	_, err := f.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: 7, TTL: 60})
	require.NoError(t, err)
	url := f.gateway() + "/v3/lease/keepalive"
	const ok, gone = `"ID":"7","TTL":"60"}}`, `"ID":"8"}}`
	for _, c := range []struct {
		body   string
		status int
		lines  []string
	}{
		{"", 200, nil},
		{" \n", 200, nil},
		{`{"ID":"7"}`, 200, []string{ok}},
		{`{"ID":7}{"ID":"8"}` + "\n" + `{"ID":"7"}` + "\n", 200, []string{ok, gone, ok}},
		{"{\n\"ID\": 7\n}\n", 200, []string{ok}},
		{padded(maxStreamMessageBytes-1) + padded(maxStreamMessageBytes), 200, []string{ok, ok}},
		{padded(maxStreamMessageBytes) + padded(maxStreamMessageBytes+1) + `{"ID":"7"}`, 200, []string{ok, `streammessagetoolong:thelimitis24576bytes"}}`}},
		{padded(maxStreamMessageBytes + 1), 400, []string{`streammessagetoolong:thelimitis24576bytes"}`}},
		{strings.Repeat(" ", 3*maxStreamMessageBytes) + `{"ID":"7"}`, 400, []string{`"}`}},
		{`x`, 400, []string{`invalidJSONinrequestbody:invalidcharacter'x'lookingforbeginningofvalue"}`}},
		{`{"ID":"7"`, 400, []string{`invalidJSONinrequestbody:unexpectedEOF"}`}},
		{`{"ID":"7"}{"ID":"seven"}{"ID":"7"}`, 200, []string{ok, `"}}`}},
		{strings.Repeat(`{"ID":"7"}`, 1000), 200, repeated(ok, 1000)},
	} {
		status, text := fetch(t, "POST", url, c.body)
		require.Equal(t, c.status, status, "%.99s: %s", c.body, text)
		lines := strings.Split(strings.TrimSpace(text), "\n")
		if text == "" {
			lines = nil
		}
		require.Len(t, lines, len(c.lines), "%.99s", c.body)
		for i, end := range c.lines {
			require.Contains(t, lines[i], end)
		}
	}
}

func repeated(text string, n int) []string {
	return strings.Split(strings.Repeat(text+"\n", n)[:n*(len(text)+1)-1], "\n")
}

// A client may read each response before it sends the next message.
func TestJSONStream_FullDuplex(t *testing.T) {
	f := newFixture(t)
	_, err := f.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: 7, TTL: 60})
	require.NoError(t, err)
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	body, in := io.Pipe()
	r, err := http.NewRequestWithContext(ctx, "POST", f.gateway()+"/v3/lease/keepalive", body)
	require.NoError(t, err)
	go func() { _, _ = io.WriteString(in, `{"ID":"7"}`) }()
	res, err := http.DefaultClient.Do(r)
	require.NoError(t, err)
	defer res.Body.Close()
	require.True(t, res.Close, "the rest of the body must not be parsed as a request")
	lines := bufio.NewScanner(res.Body)
	for range 3 {
		require.True(t, lines.Scan())
		require.Contains(t, lines.Text(), `"60"`)
		_, err = io.WriteString(in, `{"ID":"7"}`)
		require.NoError(t, err)
	}
	f.api.stop()
	require.True(t, lines.Scan())
	for lines.Scan() {
		require.Contains(t, lines.Text(), "server stopped")
	}
}

// rawRequest writes a raw HTTP request and returns the connection.
func (f *fixture) rawRequest(header, body string) net.Conn {
	conn, err := (&net.Dialer{}).DialContext(f.t.Context(), "tcp", strings.TrimPrefix(f.gateway(), "http://"))
	require.NoError(f.t, err)
	f.t.Cleanup(func() { _ = conn.Close() })
	_, err = fmt.Fprintf(conn, "POST /v3/watch HTTP/1.1\r\nHost: localhost\r\n%s\r\n\r\n%s", header, body)
	require.NoError(f.t, err)
	return conn
}

func TestJSONStream_DisconnectCancelsWatch(t *testing.T) {
	f := newFixture(t)
	const create = `{"create_request": {"key": "YQ=="}}`
	for _, c := range []struct{ header, body string }{
		{fmt.Sprint("Content-Length: ", len(create)), create},
		{"Content-Length: 1000", create}, // the body is incomplete
		{"Transfer-Encoding: chunked", fmt.Sprintf("%x\r\n%s\r\n", len(create), create)},
	} {
		conn := f.rawRequest(c.header, c.body)
		_, err := conn.Read(make([]byte, 1))
		require.NoError(t, err)
		require.Equal(t, 1, f.used(quota.Watches))
		require.NoError(t, conn.Close())
		require.Eventually(t, func() bool { return f.used(quota.Watches) == 0 }, 10*time.Second, time.Millisecond, c.header)
	}
}

// blockingService is a service whose reads block, as if the map had no primary.
type blockingService struct{ kv.Service }

// Range implements [kv.Service].
func (blockingService) Range(ctx context.Context, _ *kv.RangeRequest) (*kv.RangeResult, error) {
	<-ctx.Done()
	time.Sleep(time.Millisecond) // lets the body reader observe the cancellation first
	return nil, ctx.Err()
}

// A drain cancels the request while its body is still open.
func TestJSONStream_FailsIfCanceledBeforeFirstResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t)
		f.api.opts.Service = blockingService{}
		for range 20 { // the outcome depends on a select
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			rest, in := io.Pipe()
			context.AfterFunc(ctx, func() { _ = in.Close() })
			w, body := httptest.NewRecorder(), io.MultiReader(strings.NewReader(`{"create_request": {"key": "YQ=="}}`), rest)
			f.handler(nil).ServeHTTP(w, httptest.NewRequestWithContext(ctx, "POST", "/v3/watch", body))
			cancel()
			require.NotEqual(t, http.StatusOK, w.Code, "%q", w.Body)
		}
	})
}

func TestGateway_BlockedCallRetainsLittleMemory(t *testing.T) {
	f := newFixture(t)
	f.put("l/1=")
	ctx, cancel := context.WithCancel(t.Context())
	r, err := http.NewRequestWithContext(ctx, "POST", f.gateway()+"/v3/lock/lock", io.MultiReader(strings.NewReader(`{"name": "bA=="}`))) // no Content-Length
	require.NoError(t, err)
	done := make(chan error)
	go func() {
		res, err := http.DefaultClient.Do(r)
		if err == nil {
			_ = res.Body.Close()
		}
		done <- err
	}()
	require.Eventually(t, func() bool { return f.count("l/") == 2 }, 10*time.Second, time.Millisecond)
	require.Eventually(t, func() bool { return f.used(quota.Bytes) < 1000 }, 10*time.Second, time.Millisecond)
	cancel()
	require.ErrorIs(t, <-done, context.Canceled)
	require.Eventually(t, func() bool { return f.count("l/") == 1 }, 10*time.Second, time.Millisecond)
}

// dial opens a WebSocket for the given method.
func (f *fixture) dial(call string) *websocket.Conn {
	f.t.Helper()
	c, res, err := websocket.Dial(f.t.Context(), f.gateway()+"/v3/"+call, nil)
	require.NoError(f.t, err)
	require.Equal(f.t, http.StatusSwitchingProtocols, res.StatusCode)
	c.SetReadLimit(-1)
	f.t.Cleanup(func() { _ = c.CloseNow() })
	return c
}

// writeMessage writes a text message.
func writeMessage(t *testing.T, c *websocket.Conn, text string) {
	t.Helper()
	require.NoError(t, c.Write(t.Context(), websocket.MessageText, []byte(text)))
}

// readMessage reads the next message and strips its spaces.
func readMessage(t *testing.T, c *websocket.Conn) string {
	t.Helper()
	kind, text, err := c.Read(t.Context())
	require.NoError(t, err)
	require.Equal(t, websocket.MessageText, kind)
	return strings.ReplaceAll(string(text), " ", "")
}

func TestWebSocket_Watch(t *testing.T) {
	f := newFixture(t)
	c := f.dial("watch")
	writeMessage(t, c, `{"create_request": {"key": "YQ=="}}`)
	require.Contains(t, readMessage(t, c), `"revision":"1","raft_term":"7"},"created":true}}`)
	writeMessage(t, c, `{"create_request": {"key": "Yg=="}}`)
	require.Contains(t, readMessage(t, c), `"watch_id":"1","created":true}}`)
	f.put("b=1")
	require.Contains(t, readMessage(t, c), `"watch_id":"1","events":[{"kv":{"key":"Yg=="`)
	f.put("a=2")
	require.Contains(t, readMessage(t, c), `"events":[{"kv":{"key":"YQ=="`)
	writeMessage(t, c, `{"cancel_request": {"watch_id": 1}}`)
	require.Contains(t, readMessage(t, c), `"watch_id":"1","canceled":true}}`)
	require.NoError(t, c.Close(websocket.StatusNormalClosure, ""))
	require.Eventually(t, func() bool { return f.used(quota.Watches) == 0 }, 10*time.Second, time.Millisecond)
}

func TestWebSocket_Close(t *testing.T) {
	f := newFixture(t)
	_, err := f.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: 7, TTL: 60})
	require.NoError(t, err)
	for name, c := range map[string]struct {
		message string
		last    string
		code    websocket.StatusCode
	}{
		"longest":      {padded(maxStreamMessageBytes), `"TTL":"60"}}`, -1},
		"too long":     {padded(maxStreamMessageBytes + 1), "", websocket.StatusMessageTooBig},
		"invalid JSON": {"x", `invalidJSONinrequestbody`, websocket.StatusNormalClosure},
	} {
		t.Run(name, func(t *testing.T) {
			conn := f.dial("lease/keepalive")
			writeMessage(t, conn, c.message)
			if c.last != "" {
				require.Contains(t, readMessage(t, conn), c.last)
			}
			if c.code > 0 {
				_, _, err := conn.Read(t.Context())
				require.Equal(t, c.code, websocket.CloseStatus(err), "%v", err)
			}
		})
	}
	conn := f.dial("watch")
	writeMessage(t, conn, `{"create_request": {"key": "YQ=="}}`)
	readMessage(t, conn)
	f.api.stop()
	require.Contains(t, readMessage(t, conn), `"message":"etcdserver:serverstopped"`)
	_, _, err = conn.Read(t.Context())
	require.Equal(t, websocket.StatusNormalClosure, websocket.CloseStatus(err))
}

func TestWebSocket_UpgradeRejected(t *testing.T) {
	f := newFixture(t)
	_, res, err := websocket.Dial(t.Context(), f.gateway()+"/v3/kv/range", nil)
	require.Error(t, err)
	require.Equal(t, http.StatusNotImplemented, res.StatusCode)
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	f.api.Shutdown(ctx)
	_, res, err = websocket.Dial(t.Context(), f.gateway()+"/v3/watch", nil)
	require.Error(t, err)
	require.Equal(t, http.StatusServiceUnavailable, res.StatusCode)
}

func TestJSONStream_DisconnectsStalledReader(t *testing.T) {
	const create = `{"create_request": {"key": "YQ=="}}`
	for name, open := range map[string]func(*testing.T, *http.Client) (end func() error){
		"lines": func(t *testing.T, c *http.Client) func() error {
			r, err := http.NewRequestWithContext(t.Context(), "POST", "http://m:80/v3/watch", strings.NewReader(create))
			require.NoError(t, err)
			res, err := c.Do(r)
			require.NoError(t, err)
			return res.Body.Close
		},
		"socket": func(t *testing.T, c *http.Client) func() error {
			conn, _, err := websocket.Dial(t.Context(), "ws://m:80/v3/watch", &websocket.DialOptions{HTTPClient: c})
			require.NoError(t, err)
			writeMessage(t, conn, create)
			readMessage(t, conn)
			return func() error { _ = conn.CloseNow(); return nil }
		},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, f *fixture) {
				end := open(t, f.gatewayClient())
				for range 20 {
					_, err := f.data.Txn(t.Context(), &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "a", Value: strings.Repeat("v", 1<<20)}}})
					require.NoError(t, err)
				}
				time.Sleep(sendTimeout - time.Second)
				require.Equal(t, 1, f.used(quota.Watches))
				time.Sleep(sendTimeout)
				require.Zero(t, f.used(quota.Watches))
				require.NoError(t, end())
			})
		})
	}
}

func TestJSONStream_IncompleteMessageTimesOut(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		body, in := io.Pipe()
		send := func(text string) { _, _ = io.WriteString(in, text) }
		go send(`{"ID":"7"}`)
		r, err := http.NewRequestWithContext(t.Context(), "POST", "http://m:80/v3/lease/keepalive", body)
		require.NoError(t, err)
		res, err := f.gatewayClient().Do(r)
		require.NoError(t, err)
		defer res.Body.Close()
		lines := bufio.NewScanner(res.Body)
		for range 2 {
			require.True(t, lines.Scan())
			time.Sleep(time.Hour) // idle time between messages is not limited
			go send(`{"ID":"7"}`)
		}
		require.True(t, lines.Scan())
		go send(`{"ID":`)
		start := time.Now()
		for lines.Scan() {
			require.Contains(t, lines.Text(), `"error"`)
		}
		require.InDelta(t, httpx.BodyTimeout, time.Since(start), float64(2*lingerTimeout))
		require.NoError(t, in.Close())
	})
}

// A WebSocket stays open as long as the client responds to pings, even if no call is reading from it.
func TestWebSocket_ClosesWithoutPongs(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		conn, _, err := websocket.Dial(t.Context(), "ws://m:80/v3/election/observe", &websocket.DialOptions{HTTPClient: f.gatewayClient()})
		require.NoError(t, err)
		writeMessage(t, conn, "{}")
		writeMessage(t, conn, "{}") // the call never reads it
		writeMessage(t, conn, "{}")
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour+pingInterval/2) // avoid coinciding with a ping
		defer cancel()
		_, _, err = conn.Read(ctx)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		time.Sleep(2 * pingInterval)
		require.Zero(t, f.used(quota.Watches))

		conn, _, err = websocket.Dial(t.Context(), "ws://m:80/v3/watch", &websocket.DialOptions{HTTPClient: f.gatewayClient()})
		require.NoError(t, err)
		writeMessage(t, conn, `{"create_request": {"key": "YQ=="}}`)
		readMessage(t, conn) // the client stops reading after this
		time.Sleep(pingInterval)
		require.Equal(t, 1, f.used(quota.Watches))
		time.Sleep(2 * pingTimeout)
		require.Zero(t, f.used(quota.Watches))
		_ = conn.CloseNow()
	})
}
