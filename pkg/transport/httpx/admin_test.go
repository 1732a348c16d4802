package httpx

import (
	"bytes"
	"context"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

// receiver executes admin requests. It is also a RoundTripper that reaches it without a network.
type receiver struct {
	clock    *Clock
	executed []string
	// remaining is the time that remained until the deadline of the last executed request.
	remaining time.Duration
}

func newReceiver() *receiver { return &receiver{clock: NewClock(zerolog.Nop())} }

func (r *receiver) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	if req.URL.Path == wire.PathClock {
		r.clock.ServeHTTP(w, req)
		return
	}
	r.clock.Guard(http.HandlerFunc(func(_ http.ResponseWriter, req *http.Request) {
		body, _ := io.ReadAll(req.Body)
		r.executed = append(r.executed, string(body))
		deadline, _ := req.Context().Deadline()
		r.remaining = time.Until(deadline)
	})).ServeHTTP(w, req)
}

// RoundTrip implements [http.RoundTripper].
func (r *receiver) RoundTrip(req *http.Request) (*http.Response, error) {
	w := httptest.NewRecorder()
	r.ServeHTTP(w, httptest.NewRequestWithContext(req.Context(), req.Method, req.URL.String(), req.Body))
	return w.Result(), nil
}

// prepare returns an admin request whose sender times out after limit.
func (r *receiver) prepare(t *testing.T, limit time.Duration) *http.Request {
	ctx, cancel := context.WithTimeout(t.Context(), limit)
	t.Cleanup(cancel)
	adminReq := httptest.NewRequestWithContext(ctx, http.MethodPost, "http://m1:8080/v1/admin", strings.NewReader("pause"))
	require.NoError(t, SetDeadline(ctx, &http.Client{Transport: r}, adminReq))
	return adminReq.WithContext(t.Context()) // the receiver does not see the sender's context
}

// deliver makes the receiver handle the request now.
func (r *receiver) deliver(adminReq *http.Request) (problem.Code, string) {
	w := httptest.NewRecorder()
	r.ServeHTTP(w, adminReq)
	if w.Code == http.StatusOK {
		return "", ""
	}
	detail := ParseError(w.Code, w.Header(), w.Body.Bytes())
	return detail.Code, detail.Detail
}

func TestAdminRequest_ExecutesOnlyBeforeDeadline(t *testing.T) {
	for _, c := range []struct {
		after    time.Duration
		executed bool
	}{{0, true}, {800 * time.Millisecond, true}, {900 * time.Millisecond, false}, {time.Second, false}, {time.Hour, false}} {
		t.Run(c.after.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newReceiver()
				adminReq := r.prepare(t, time.Second)
				time.Sleep(c.after)
				code, detail := r.deliver(adminReq)
				if c.executed {
					require.Empty(t, code, detail)
					require.Equal(t, []string{"pause"}, r.executed)
					require.Equal(t, 900*time.Millisecond-c.after, r.remaining, "the deadline precedes the sender's timeout")
					return
				}
				require.Equal(t, problem.RequestExpired, code)
				require.Contains(t, detail, "not executed")
				require.Empty(t, r.executed)
			})
		})
	}
}

// A restarted process cannot determine the age of the request.
func TestAdminRequest_IsRejectedAfterRestart(t *testing.T) {
	adminReq := newReceiver().prepare(t, time.Minute)
	r := newReceiver()
	code, detail := r.deliver(adminReq)
	require.Equal(t, problem.RequestExpired, code)
	require.Contains(t, detail, "process restarted")
	require.Empty(t, r.executed)
}

func TestAdminRequest_RejectsMalformedDeadline(t *testing.T) {
	r := newReceiver()
	for _, deadline := range []string{"x", "5", ".", r.clock.runID, r.clock.runID + ".x"} {
		adminReq := httptest.NewRequestWithContext(t.Context(), http.MethodPost, "/v1/admin", nil)
		adminReq.Header.Set(wire.HeaderDeadline, deadline)
		code, detail := r.deliver(adminReq)
		require.Equal(t, problem.BadRequest, code, deadline)
		require.Contains(t, detail, "RUN.MS")
	}
	require.Empty(t, r.executed)
}

func TestSetDeadline_RequiresReceiverClock(t *testing.T) {
	adminReq, err := http.NewRequestWithContext(t.Context(), http.MethodPost, "http://m1:8080/v1/admin", nil)
	require.NoError(t, err)
	require.ErrorContains(t, SetDeadline(t.Context(), nil, adminReq), "deadline")
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	notFound := httptest.NewServer(http.NotFoundHandler())
	defer notFound.Close()
	adminReq, err = http.NewRequestWithContext(ctx, http.MethodPost, notFound.URL+"/v1/admin", nil)
	require.NoError(t, err)
	require.ErrorContains(t, SetDeadline(ctx, notFound.Client(), adminReq), "404")
	require.Empty(t, adminReq.Header)
}

// A process that resumes after being stopped may find admin requests in sockets that the sender has since closed.
func TestAdminRequest_IsRejectedOnClosedConnection(t *testing.T) {
	for _, closed := range []bool{false, true} {
		r := newReceiver()
		handled := make(chan struct{})
		srv := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
			defer close(handled)
			body, _ := io.ReadAll(req.Body)
			req.Body = io.NopCloser(bytes.NewReader(body))
			for closed && !senderHasClosed(req.Context()) { // the FIN is a separate packet
				time.Sleep(time.Millisecond)
			}
			r.ServeHTTP(w, req.WithContext(context.WithoutCancel(req.Context())))
		}))
		srv.Config.ConnContext = WithConn
		srv.Start()
		sender, err := new(net.Dialer).DialContext(t.Context(), "tcp", srv.Listener.Addr().String())
		require.NoError(t, err)
		_, err = io.WriteString(sender, "POST /v1/admin HTTP/1.1\r\nHost: m1\r\nContent-Length: 5\r\n\r\npause")
		require.NoError(t, err)
		if closed {
			require.NoError(t, sender.Close())
		}
		<-handled
		require.Equal(t, closed, len(r.executed) == 0, "closed: %t", closed)
		_ = sender.Close()
		srv.Close()
	}
}

// killableConn is a connection to a process that may have died since the last request.
type killableConn struct {
	net.Conn
	dead *atomic.Bool
}

func (c killableConn) Write(data []byte) (int, error) {
	if c.dead.Load() {
		return 0, syscall.EPIPE
	}
	return c.Conn.Write(data)
}

// A process dies between two admin requests while the sender still has a connection to it. The second request was never
// sent, so another process receives its complete body.
func TestForward_RetriesUnsentRequestElsewhere(t *testing.T) {
	var dead atomic.Bool
	backend := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) { _, _ = io.Copy(w, r.Body) }))
	defer backend.Close()
	client := &http.Client{Transport: &http.Transport{DialContext: func(ctx context.Context, network, address string) (net.Conn, error) {
		if dead.Load() && address == "first:80" {
			return nil, &net.OpError{Op: "dial", Err: syscall.ECONNREFUSED}
		}
		c, err := new(net.Dialer).DialContext(ctx, network, backend.Listener.Addr().String())
		if address == "first:80" {
			c = killableConn{c, &dead}
		}
		return c, err
	}}}
	defer client.CloseIdleConnections()
	adminReq := func() *http.Request {
		r := httptest.NewRequestWithContext(t.Context(), http.MethodPost, "/admin", strings.NewReader("all of it"))
		r.Body = BufferedBody([]byte("all of it"))
		return r
	}
	w := httptest.NewRecorder()
	require.NoError(t, Forward(client, w, adminReq(), "first:80", ClockTimeout))
	require.Equal(t, "all of it", w.Body.String())

	dead.Store(true)
	w, retry := httptest.NewRecorder(), adminReq()
	require.ErrorIs(t, Forward(client, w, retry, "first:80", ClockTimeout), syscall.ECONNREFUSED, w.Body)
	require.NoError(t, Forward(client, w, retry, "second:80", ClockTimeout))
	require.Equal(t, "all of it", w.Body.String())
}
