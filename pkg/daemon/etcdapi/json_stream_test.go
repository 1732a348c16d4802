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
	"understudy.example/pkg/transport/web"
)

// padded returns a message of so many bytes that renews lease 7.
func padded(size int) string {
	const begin, end = `{"ID":"7","unknown":"`, `"}`
	return begin + strings.Repeat("x", size-len(begin)-len(end)) + end
}

func TestSeveralMessagesInABody(t *testing.T) {
	s := newFixture(t)
	_, err := s.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: 7, TTL: 60})
	require.NoError(t, err)
	url := s.gateway() + "/v3/lease/keepalive"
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
		{padded(maxStreamMessage-1) + padded(maxStreamMessage), 200, []string{ok, ok}},
		{padded(maxStreamMessage) + padded(maxStreamMessage+1) + `{"ID":"7"}`, 200, []string{ok, `streammessagetoolong:thelimitis16384bytes"}}`}},
		{padded(maxStreamMessage + 1), 400, []string{`streammessagetoolong:thelimitis16384bytes"}`}},
		{strings.Repeat(" ", 3*maxStreamMessage) + `{"ID":"7"}`, 400, []string{`"}`}},
		{`x`, 400, []string{`invalidJSONinrequestbody:invalidcharacter'x'lookingforbeginningofvalue"}`}},
		{`{"ID":"7"`, 400, []string{`invalidJSONinrequestbody:unexpectedEOF"}`}},
		{`{"ID":"7"}{"ID":"seven"}{"ID":"7"}`, 200, []string{ok, `"}}`}},
		{strings.Repeat(`{"ID":"7"}`, 1000), 200, slicesOf(ok, 1000)},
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

func slicesOf(text string, n int) []string {
	return strings.Split(strings.Repeat(text+"\n", n)[:n*(len(text)+1)-1], "\n")
}

// A client may read the answer to a message before it sends the next one.
func TestABodyWithoutEnd(t *testing.T) {
	s := newFixture(t)
	_, err := s.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: 7, TTL: 60})
	require.NoError(t, err)
	ctx, leave := context.WithCancel(t.Context())
	defer leave()
	body, in := io.Pipe()
	r, err := http.NewRequestWithContext(ctx, "POST", s.gateway()+"/v3/lease/keepalive", body)
	require.NoError(t, err)
	go func() { _, _ = io.WriteString(in, `{"ID":"7"}`) }()
	res, err := http.DefaultClient.Do(r)
	require.NoError(t, err)
	defer res.Body.Close()
	require.True(t, res.Close, "the rest of the body must not be taken for a request")
	lines := bufio.NewScanner(res.Body)
	for range 3 {
		require.True(t, lines.Scan())
		require.Contains(t, lines.Text(), `"60"`)
		_, err = io.WriteString(in, `{"ID":"7"}`)
		require.NoError(t, err)
	}
	s.api.stop()
	require.True(t, lines.Scan())
	for lines.Scan() {
		require.Contains(t, lines.Text(), "server stopped")
	}
}

// talk sends a request by hand, and returns the connection.
func (f *fixture) talk(head, body string) net.Conn {
	conn, err := (&net.Dialer{}).DialContext(f.t.Context(), "tcp", strings.TrimPrefix(f.gateway(), "http://"))
	require.NoError(f.t, err)
	f.t.Cleanup(func() { _ = conn.Close() })
	_, err = fmt.Fprintf(conn, "POST /v3/watch HTTP/1.1\r\nHost: localhost\r\n%s\r\n\r\n%s", head, body)
	require.NoError(f.t, err)
	return conn
}

func TestAWatchEndsWithItsConnection(t *testing.T) {
	s := newFixture(t)
	const create = `{"create_request": {"key": "YQ=="}}`
	for _, c := range []struct{ head, body string }{
		{fmt.Sprint("Content-Length: ", len(create)), create},
		{"Content-Length: 1000", create}, // more is to come
		{"Transfer-Encoding: chunked", fmt.Sprintf("%x\r\n%s\r\n", len(create), create)},
	} {
		conn := s.talk(c.head, c.body)
		_, err := conn.Read(make([]byte, 1))
		require.NoError(t, err)
		require.Equal(t, 1, s.used(quota.Watches))
		require.NoError(t, conn.Close())
		require.Eventually(t, func() bool { return s.used(quota.Watches) == 0 }, 10*time.Second, time.Millisecond, c.head)
	}
}

// silent is a map without a primary.
type silent struct{ kv.Service }

// Range implements [kv.Service].
func (silent) Range(ctx context.Context, _ *kv.RangeRequest) (*kv.RangeResult, error) {
	<-ctx.Done()
	time.Sleep(time.Millisecond) // the reader of the body sees the end first
	return nil, ctx.Err()
}

// A drain ends the request while its body is still open.
func TestAWatchThatEndsBeforeItsBeginIsNoSuccess(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newFixture(t)
		s.api.opts.Service = silent{}
		for range 20 { // a select decides
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			rest, in := io.Pipe()
			context.AfterFunc(ctx, func() { _ = in.Close() })
			w, body := httptest.NewRecorder(), io.MultiReader(strings.NewReader(`{"create_request": {"key": "YQ=="}}`), rest)
			s.handler(nil).ServeHTTP(w, httptest.NewRequestWithContext(ctx, "POST", "/v3/watch", body))
			cancel()
			require.NotEqual(t, http.StatusOK, w.Code, "%q", w.Body)
		}
	})
}

func TestAWaitingCallKeepsLittleMemory(t *testing.T) {
	s := newFixture(t)
	s.put("l/1=")
	ctx, leave := context.WithCancel(t.Context())
	r, err := http.NewRequestWithContext(ctx, "POST", s.gateway()+"/v3/lock/lock", io.MultiReader(strings.NewReader(`{"name": "bA=="}`))) // of unknown length
	require.NoError(t, err)
	done := make(chan error)
	go func() {
		res, err := http.DefaultClient.Do(r)
		if err == nil {
			_ = res.Body.Close()
		}
		done <- err
	}()
	require.Eventually(t, func() bool { return s.count("l/") == 2 }, 10*time.Second, time.Millisecond)
	require.Eventually(t, func() bool { return s.used(quota.Bytes) < 1000 }, 10*time.Second, time.Millisecond)
	leave()
	require.ErrorIs(t, <-done, context.Canceled)
	require.Eventually(t, func() bool { return s.count("l/") == 1 }, 10*time.Second, time.Millisecond)
}

// dial opens a WebSocket for a call.
func (f *fixture) dial(call string) *websocket.Conn {
	f.t.Helper()
	c, res, err := websocket.Dial(f.t.Context(), f.gateway()+"/v3/"+call, nil)
	require.NoError(f.t, err)
	require.Equal(f.t, http.StatusSwitchingProtocols, res.StatusCode)
	c.SetReadLimit(-1)
	f.t.Cleanup(func() { _ = c.CloseNow() })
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
	s := newFixture(t)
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
	require.Eventually(t, func() bool { return s.used(quota.Watches) == 0 }, 10*time.Second, time.Millisecond)
}

func TestTheEndOfAWebSocket(t *testing.T) {
	s := newFixture(t)
	_, err := s.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{ID: 7, TTL: 60})
	require.NoError(t, err)
	for name, c := range map[string]struct {
		says string
		last string
		code websocket.StatusCode
	}{
		"longest":  {padded(maxStreamMessage), `"TTL":"60"}}`, -1},
		"too long": {padded(maxStreamMessage + 1), "", websocket.StatusMessageTooBig},
		"no JSON":  {"x", `invalidJSONinrequestbody`, websocket.StatusNormalClosure},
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
	s.api.stop()
	require.Contains(t, hear(t, conn), `"message":"etcdserver:serverstopped"`)
	_, _, err = conn.Read(t.Context())
	require.Equal(t, websocket.StatusNormalClosure, websocket.CloseStatus(err))
}

func TestOnlyStreamsHaveWebSockets(t *testing.T) {
	s := newFixture(t)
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

func TestAReaderOfJSONThatDoesNotReadIsCut(t *testing.T) {
	const create = `{"create_request": {"key": "YQ=="}}`
	for name, begin := range map[string]func(*testing.T, *http.Client) (end func() error){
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
			say(t, conn, create)
			hear(t, conn)
			return func() error { _ = conn.CloseNow(); return nil }
		},
	} {
		t.Run(name, func(t *testing.T) {
			inBubble(t, func(t *testing.T, s *fixture) {
				end := begin(t, s.port())
				for range 20 {
					_, err := s.data.Txn(t.Context(), &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "a", Value: strings.Repeat("v", 1<<20)}}})
					require.NoError(t, err)
				}
				time.Sleep(sendTimeout - time.Second)
				require.Equal(t, 1, s.used(quota.Watches))
				time.Sleep(sendTimeout)
				require.Zero(t, s.used(quota.Watches))
				require.NoError(t, end())
			})
		})
	}
}

func TestAMessageMustArriveInTime(t *testing.T) {
	inBubble(t, func(t *testing.T, s *fixture) {
		body, in := io.Pipe()
		say := func(text string) { _, _ = io.WriteString(in, text) }
		go say(`{"ID":"7"}`)
		r, err := http.NewRequestWithContext(t.Context(), "POST", "http://m:80/v3/lease/keepalive", body)
		require.NoError(t, err)
		res, err := s.port().Do(r)
		require.NoError(t, err)
		defer res.Body.Close()
		lines := bufio.NewScanner(res.Body)
		for range 2 {
			require.True(t, lines.Scan())
			time.Sleep(time.Hour) // between two messages
			go say(`{"ID":"7"}`)
		}
		require.True(t, lines.Scan())
		go say(`{"ID":`)
		start := time.Now()
		for lines.Scan() {
			require.Contains(t, lines.Text(), `"error"`)
		}
		require.InDelta(t, web.BodyTimeout, time.Since(start), float64(2*lingerTimeout))
		require.NoError(t, in.Close())
	})
}

// A WebSocket lasts as long as its client answers pings, even while no call reads it.
func TestAWebSocketOfAClientThatIsGone(t *testing.T) {
	inBubble(t, func(t *testing.T, s *fixture) {
		conn, _, err := websocket.Dial(t.Context(), "ws://m:80/v3/election/observe", &websocket.DialOptions{HTTPClient: s.port()})
		require.NoError(t, err)
		say(t, conn, "{}")
		say(t, conn, "{}") // the call never reads it
		say(t, conn, "{}")
		ctx, leave := context.WithTimeout(t.Context(), time.Hour+pingInterval/2) // not at the moment of a ping
		defer leave()
		_, _, err = conn.Read(ctx)
		require.ErrorIs(t, err, context.DeadlineExceeded)
		time.Sleep(2 * pingInterval)
		require.Zero(t, s.used(quota.Watches))

		conn, _, err = websocket.Dial(t.Context(), "ws://m:80/v3/watch", &websocket.DialOptions{HTTPClient: s.port()})
		require.NoError(t, err)
		say(t, conn, `{"create_request": {"key": "YQ=="}}`)
		hear(t, conn) // and nothing after that
		time.Sleep(pingInterval)
		require.Equal(t, 1, s.used(quota.Watches))
		time.Sleep(2 * pingTimeout)
		require.Zero(t, s.used(quota.Watches))
		_ = conn.CloseNow()
	})
}
