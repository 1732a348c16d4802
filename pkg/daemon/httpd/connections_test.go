package httpd

import (
	"bufio"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
)

// port is a server with room for few connections, in a bubble. A call of /slow is under
// way until the test ends.
type port struct {
	t   *testing.T
	net *memnet.Net
}

func playPort(t *testing.T, places int, play func(p *port)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		p := &port{t: t, net: memnet.New(1)}
		ln, err := p.net.Host("server").Listen(t.Context(), "server:80")
		require.NoError(t, err)
		end := make(chan struct{})
		conns := newListener(ln, places, zerolog.Nop())
		server := conns.server(countUse(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/slow" || r.URL.Path == "/internal/slow" {
				<-end
			}
			_, _ = io.WriteString(w, "served")
		})))
		go func() { _ = server.Serve(conns) }()
		defer func() {
			close(end)
			_ = server.Close()
			synctest.Wait()
			require.Empty(t, conns.open)
			require.Zero(t, conns.busy.Load())
		}()
		play(p)
	})
}

// client is one end of a connection.
type client struct {
	net.Conn
	in *bufio.Reader
}

func (p *port) connects() *client {
	p.t.Helper()
	conn, err := p.net.Host("client").Dial(p.t.Context(), "tcp", "server:80")
	require.NoError(p.t, err)
	p.t.Cleanup(func() { _ = conn.Close() })
	return &client{conn, bufio.NewReader(conn)}
}

// sends begins a call.
func (c *client) sends(path, host string) {
	_, _ = fmt.Fprintf(c, "GET %s HTTP/1.1\r\nHost: %s\r\n\r\n", path, host) // the answer shows an error
}

// gets returns the status of an answer that comes at once, 0 where there is none.
func (c *client) gets() int {
	began := time.Now()
	_ = c.SetReadDeadline(began.Add(time.Second))
	res, err := http.ReadResponse(c.in, nil)
	if err != nil {
		return 0
	}
	defer res.Body.Close()
	_, _ = io.Copy(io.Discard, res.Body)
	return res.StatusCode
}

func (c *client) asks(path, host string) int {
	c.sends(path, host)
	return c.gets()
}

const outside = "192.0.2.7"

func TestIdleConnectionsGiveWay(t *testing.T) {
	playPort(t, 8, func(p *port) {
		steady := p.connects()
		require.Equal(t, 200, steady.asks("/", outside))
		for i := range 100 {
			c := p.connects()
			if i%2 == 0 {
				require.Equal(t, 200, c.asks("/livez", outside))
			}
			time.Sleep(time.Millisecond)
		}
		require.Equal(t, 200, steady.asks("/", outside), "a client keeps its connection")
	})
}

func TestANewConnectionHasTimeForItsFirstCall(t *testing.T) {
	playPort(t, 8, func(p *port) {
		for range 8 {
			require.Equal(t, 200, p.connects().asks("/", outside))
			time.Sleep(time.Millisecond)
		}
		first := p.connects()
		time.Sleep(time.Millisecond)
		second := p.connects()
		require.Equal(t, 200, first.asks("/", outside))
		require.Equal(t, 200, second.asks("/", outside))
	})
}

// Calls under way from outside leave room for the cluster's own.
func TestCallsUnderWayLeaveRoomForMembers(t *testing.T) {
	playPort(t, 8, func(p *port) {
		for range 4 {
			p.connects().sends("/slow", outside)
			synctest.Wait()
		}
		require.Equal(t, 503, p.connects().asks("/", outside))
		require.Equal(t, 200, p.connects().asks("/livez", outside), "a supervisor must not take it for dead")
		for range 2 {
			p.connects().sends("/slow", access.MemberHost)
			synctest.Wait()
		}
		require.Equal(t, 503, p.connects().asks("/", access.MemberHost))
		for range 2 {
			p.connects().sends("/internal/slow", access.MemberHost)
			synctest.Wait()
		}
		began := time.Now()
		require.Equal(t, 0, p.connects().asks("/internal/heartbeat", access.MemberHost))
		require.Equal(t, began, time.Now(), "closed at once")
	})
}

// One user leaves connections to others.
func TestOneUserLeavesConnectionsToOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := &port{t: t, net: memnet.New(1)}
		ln, err := p.net.Host("server").Listen(t.Context(), "server:80")
		require.NoError(t, err)
		end := make(chan struct{})
		conns := newListener(ln, 8, zerolog.Nop())
		used := countUse(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/slow" {
				<-end
			}
		}))
		server := conns.server(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			ctx, _ := access.WithForwardedUser(access.WithPeer(r.Context(), access.Peer{Encrypted: true, Role: access.RoleNode}), r.Header.Get("User"))
			used.ServeHTTP(w, r.WithContext(ctx))
		}))
		go func() { _ = server.Serve(conns) }()
		defer server.Close()
		defer close(end)
		ann := outside + "\r\nUser: ann"
		p.connects().sends("/slow", ann)
		synctest.Wait()
		require.Equal(t, 200, p.connects().asks("/", ann))
		p.connects().sends("/slow", ann)
		synctest.Wait()
		require.Equal(t, 503, p.connects().asks("/", ann))
		require.Equal(t, 200, p.connects().asks("/livez", ann))
		require.Equal(t, 200, p.connects().asks("/", outside+"\r\nUser: ben"))
	})
}

// A call that was refused must not hold its place by a body that does not come.
func TestARefusedCallHoldsNoPlace(t *testing.T) {
	playPort(t, 8, func(p *port) {
		for range 4 {
			p.connects().sends("/slow", outside)
			synctest.Wait()
		}
		for i := range 100 {
			path := []string{"/", "/livez"}[i%2]
			_, err := fmt.Fprintf(p.connects(), "POST %s HTTP/1.1\r\nHost: %s\r\nContent-Length: 100\r\n\r\n", path, outside)
			require.NoError(t, err)
			synctest.Wait()
		}
		require.Equal(t, 200, p.connects().asks("/internal/heartbeat", access.MemberHost))
	})
}

// What a handler has taken over counts until it is closed.
func TestAnUpgradedConnectionIsNotIdle(t *testing.T) {
	ln, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	require.NoError(t, err)
	conns := newListener(ln, 4, zerolog.Nop())
	taken := make(chan net.Conn, 1)
	server := conns.server(countUse(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		conn, _, err := http.NewResponseController(w).Hijack()
		if err == nil {
			taken <- conn
		}
	})))
	go func() { _ = server.Serve(conns) }()
	defer server.Close()
	conn, err := new(net.Dialer).DialContext(context.Background(), "tcp", ln.Addr().String())
	require.NoError(t, err)
	defer conn.Close()
	_, err = io.WriteString(conn, "GET /internal/stream HTTP/1.1\r\nHost: "+access.MemberHost+"\r\n\r\n")
	require.NoError(t, err)
	upgraded := <-taken
	require.EqualValues(t, 1, conns.busy.Load())
	require.NoError(t, upgraded.Close())
	require.Zero(t, conns.busy.Load())
	require.Empty(t, conns.open)
}

// Somebody without a password, who opens many connections, keeps few. A user keeps its own.
func TestStrangersKeepFewConnections(t *testing.T) {
	file := filepath.Join(t.TempDir(), "secret")
	require.NoError(t, os.WriteFile(file, []byte(secure.NewLine()), 0o600))
	network, _, err := daemon.Encryption{SecretFile: file}.Open(daemon.TCP(), access.Peer{Role: access.RoleMonitor, Name: "m1"}, nil, zerolog.Nop())
	require.NoError(t, err)
	ln, err := network.Listen(t.Context(), "127.0.0.1:0")
	require.NoError(t, err)
	password, hash := access.NewPassword("ann")
	guard := access.NewGuard()
	guard.Users.Set(protocol.Users{Version: 1, List: []protocol.User{{Name: "ann", Can: protocol.MayRead, Passwords: [][]byte{hash}}}})
	conns := newListener(ln, 100, zerolog.Nop())
	conns.maxUnauthenticated = 4
	server := conns.server(guard.Handler(countUse(http.HandlerFunc(func(http.ResponseWriter, *http.Request) {}))))
	ended := make(chan error)
	go func() { ended <- server.Serve(conns) }()
	defer func() { require.ErrorIs(t, <-ended, http.ErrServerClosed) }()
	defer server.Close()
	connects := func() *client {
		conn, err := tls.Dial("tcp", ln.Addr().String(), &tls.Config{InsecureSkipVerify: true}) //nolint:gosec,noctx // it sends nothing secret; the handshake is local
		require.NoError(t, err)
		t.Cleanup(func() { _ = conn.Close() })
		return &client{conn, bufio.NewReader(conn)}
	}
	login := "localhost\r\nAuthorization: Bearer " + password
	user := connects()
	require.Equal(t, 200, user.asks("/v1/state", login))
	for range 10 {
		require.Equal(t, 200, connects().asks("/livez", "localhost"))
		c := connects()
		_, err := io.WriteString(c, "PUT /v1/state HTTP/1.1\r\nHost: localhost\r\nContent-Length: 100\r\n\r\n") // the body never comes
		require.NoError(t, err)
	}
	require.Equal(t, 200, user.asks("/v1/state", login))
	conns.mu.Lock()
	defer conns.mu.Unlock()
	require.LessOrEqual(t, len(conns.unauthenticated), 4)
	require.LessOrEqual(t, len(conns.open), 5)
}

// slowClosing accepts connections whose Close begins late, as when its goroutine is interrupted.
type slowClosing struct{ net.Listener }

func (s slowClosing) Accept() (net.Conn, error) {
	conn, err := s.Listener.Accept()
	return slowClose{conn}, err
}

type slowClose struct{ net.Conn }

func (c slowClose) Close() error {
	time.Sleep(100 * time.Millisecond)
	return c.Conn.Close()
}

// Package net/http answers 200 for a handler that returns without an answer. A client would take
// that for the success of its write.
func TestARequestOnAClosingConnectionGetsNoAnswer(t *testing.T) {
	for name, play := range map[string]func(*client, *connection){
		"it arrives while an idle connection is closed": func(c *client, served *connection) {
			require.Same(t, served, claimIdle(served.listener.open))
			c.sends("/", outside)
		},
		"it is pending": func(c *client, served *connection) {
			c.sends("/", outside)
			time.Sleep(10 * time.Millisecond)
			go served.Close()
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				p := &port{t: t, net: memnet.New(1)}
				ln, err := p.net.Host("server").Listen(t.Context(), "server:80")
				require.NoError(t, err)
				conns := newListener(slowClosing{ln}, 8, zerolog.Nop())
				server := conns.server(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }))
				go func() { _ = server.Serve(conns) }()
				c := p.connects()
				time.Sleep(10 * time.Millisecond)
				conns.mu.Lock()
				served, _ := pickIdle(conns.open)
				conns.mu.Unlock()
				play(c, served)
				status := c.gets()
				require.NoError(t, ln.Close())
				time.Sleep(time.Second) // for the slow closes
				require.Zero(t, status)
			})
		})
	}
}

// A client that closes its sending side after a whole request still waits for the answer.
func TestHalfClosedConnections(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := memnet.New(1)
		ln, err := n.Host("server").Listen(t.Context(), "server:80")
		require.NoError(t, err)
		conns := newListener(ln, 8, zerolog.Nop())
		server := conns.server(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			select {
			case <-time.After(time.Second):
				_, _ = io.WriteString(w, "answered")
			case <-r.Context().Done():
				_, _ = io.WriteString(w, "ended")
			}
		}))
		go func() { _ = server.Serve(conns) }()
		defer server.Close()
		for request, answer := range map[string]string{
			"GET /v1/state": "answered", "PUT /v1/kv/a": "answered", "POST /v3/kv/put": "answered", "GET /v1/maps/m/kv/a": "answered", "GET /health": "answered",
			"GET /v1/watch": "ended", "GET /v1/maps/m/watch": "ended", "POST /v3/watch": "ended", "GET /v1/events": "ended", "POST /v1/switchover": "ended",
		} {
			conn, err := n.Host("client").Dial(t.Context(), "tcp", "server:80")
			require.NoError(t, err)
			_, err = io.WriteString(conn, request+" HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
			require.NoError(t, err)
			require.NoError(t, conn.(interface{ CloseWrite() error }).CloseWrite())
			text, err := io.ReadAll(conn)
			require.NoError(t, err)
			require.Contains(t, string(text), "200 OK", request)
			require.Contains(t, string(text), answer, request)
			require.NoError(t, conn.Close())
		}
		synctest.Wait()
		require.Empty(t, conns.open)
	})
}
