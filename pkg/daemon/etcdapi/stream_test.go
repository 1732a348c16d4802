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

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"understudy.example/pkg/kv"
)

// padded returns a message of so many bytes that renews lease 7.
func padded(size int) string {
	const begin, end = `{"ID":"7","unknown":"`, `"}`
	return begin + strings.Repeat("x", size-len(begin)-len(end)) + end
}

func TestSeveralMessagesInABody(t *testing.T) {
	s := newScene(t)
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
		{padded(maxMessage-1) + padded(maxMessage), 200, []string{ok, ok}},
		{padded(maxMessage) + padded(maxMessage+1) + `{"ID":"7"}`, 200, []string{ok, `amessageofthebodyistoolong:atmost16384bytesarepossible"}}`}},
		{padded(maxMessage + 1), 400, []string{`amessageofthebodyistoolong:atmost16384bytesarepossible"}`}},
		{strings.Repeat(" ", 3*maxMessage) + `{"ID":"7"}`, 400, []string{`"}`}},
		{`x`, 400, []string{`thebodyisnottheJSONofthiscall:invalidcharacter'x'lookingforbeginningofvalue"}`}},
		{`{"ID":"7"`, 400, []string{`thebodyisnottheJSONofthiscall:unexpectedEOF"}`}},
		{`{"ID":"7"}{"ID":"seven"}{"ID":"7"}`, 200, []string{ok, `"}}`}},
		{strings.Repeat(`{"ID":"7"}`, 1000), 200, slicesOf(ok, 1000)},
	} {
		status, text := call(t, "POST", url, c.body)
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
	s := newScene(t)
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
	s.api.end()
	require.True(t, lines.Scan())
	for lines.Scan() {
		require.Contains(t, lines.Text(), "server stopped")
	}
}

// talk sends a request by hand, and returns the connection.
func (s *scene) talk(head, body string) net.Conn {
	conn, err := (&net.Dialer{}).DialContext(s.t.Context(), "tcp", strings.TrimPrefix(s.gateway(), "http://"))
	require.NoError(s.t, err)
	s.t.Cleanup(func() { _ = conn.Close() })
	_, err = fmt.Fprintf(conn, "POST /v3/watch HTTP/1.1\r\nHost: localhost\r\n%s\r\n\r\n%s", head, body)
	require.NoError(s.t, err)
	return conn
}

func TestAWatchEndsWithItsConnection(t *testing.T) {
	s := newScene(t)
	const create = `{"create_request": {"key": "YQ=="}}`
	for _, c := range []struct{ head, body string }{
		{fmt.Sprint("Content-Length: ", len(create)), create},
		{"Content-Length: 1000", create}, // more is to come
		{"Transfer-Encoding: chunked", fmt.Sprintf("%x\r\n%s\r\n", len(create), create)},
	} {
		conn := s.talk(c.head, c.body)
		_, err := conn.Read(make([]byte, 1))
		require.NoError(t, err)
		require.Equal(t, 1, s.api.watches.Used())
		require.NoError(t, conn.Close())
		require.Eventually(t, func() bool { return s.api.watches.Used() == 0 }, 10*time.Second, time.Millisecond, c.head)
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
		s := newScene(t)
		s.api.opts.Service = silent{}
		for range 20 { // a select decides
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			rest, in := io.Pipe()
			context.AfterFunc(ctx, func() { _ = in.Close() })
			w, body := httptest.NewRecorder(), io.MultiReader(strings.NewReader(`{"create_request": {"key": "YQ=="}}`), rest)
			s.api.Handler(nil).ServeHTTP(w, httptest.NewRequestWithContext(ctx, "POST", "/v3/watch", body))
			cancel()
			require.NotEqual(t, http.StatusOK, w.Code, "%q", w.Body)
		}
	})
}

func TestAWaitingCallKeepsLittleMemory(t *testing.T) {
	s := newScene(t)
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
	require.Less(t, s.api.opts.Budget.Used(), int64(1000))
	leave()
	require.ErrorIs(t, <-done, context.Canceled)
	require.Eventually(t, func() bool { return s.count("l/") == 1 }, 10*time.Second, time.Millisecond)
}
