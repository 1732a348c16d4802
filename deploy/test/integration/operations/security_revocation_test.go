package operations

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// A user connects to a monitor and both nodes in every protocol, once with each of two passwords. Revoking the old
// password closes exactly the connections that used it, and removing the user closes the rest.
func TestRevocation_ClosesConnections(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLANLatency()
		const user = wire.PathUsers + "/ann"
		oldPassword := c.Admin.AddUser(wire.UserRequest{Name: "ann", Permission: protocol.PermRead}).Password
		var changed wire.UserResponse
		require.NoError(t, json.Unmarshal(c.Admin.Send(http.MethodPost, user+wire.PathPassword, "").Body, &changed))
		var readers sync.WaitGroup
		defer readers.Wait()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()

		ca := c.CAFile()
		connectAll := func(password string) map[string][]*trackedConn {
			all := map[string][]*trackedConn{}
			for name, connect := range revocationProtocols() {
				for _, addr := range []string{framework.MonitorAddress, framework.NodeAt("app1"), framework.NodeAt("app2")} {
					s := &revocableSession{t: t, ctx: ctx, readers: &readers, host: c.Net.Host("ann").Dial, ca: ca, at: addr, password: password}
					connect(s)
					time.Sleep(10 * time.Millisecond)
					all[name+" at "+addr] = s.open()
					require.NotEmpty(t, s.open(), "%s at %s", name, addr)
				}
			}
			return all
		}
		requireClosed := func(all map[string][]*trackedConn, want bool) {
			t.Helper()
			var wrong []string
			for name, conns := range all {
				for _, conn := range conns {
					if conn.closed.Load() != want {
						wrong = append(wrong, name)
					}
				}
			}
			require.Empty(t, wrong, "want closed: %v", want)
		}
		oldSessions, newSessions := connectAll(oldPassword), connectAll(changed.Password)
		requireClosed(oldSessions, false)

		c.Admin.MustSend(http.MethodDelete, user+wire.PathPassword, "")
		time.Sleep(2 * framework.UserPropagationDelay)
		requireClosed(oldSessions, true)
		requireClosed(newSessions, false)

		c.Admin.MustSend(http.MethodDelete, user, "")
		time.Sleep(2 * framework.UserPropagationDelay)
		requireClosed(newSessions, true)
	})
}

// revocationProtocols returns, for each protocol, a function that authenticates and stays connected.
func revocationProtocols() map[string]func(*revocableSession) {
	key := &pb.RangeRequest{Key: []byte("k")}
	return map[string]func(*revocableSession){
		"idle HTTP":    func(s *revocableSession) { s.request("GET", "/v1/state", "") },
		"HTTP watch":   func(s *revocableSession) { s.request("GET", "/v1/watch", "") },
		"health check": func(s *revocableSession) { s.request("GET", "/livez", "") },
		"web UI":       func(s *revocableSession) { s.request("GET", "/", "", "Accept", "text/html") },
		"event stream": func(s *revocableSession) { s.request("GET", "/v1/events", "") },
		"JSON":         func(s *revocableSession) { s.request("POST", "/v3/kv/range", `{"key":"aw=="}`) },
		"JSON login": func(s *revocableSession) {
			s.request("POST", "/v3/auth/authenticate", fmt.Sprintf(`{"name":"ann","password":%q}`, s.password), "Authorization", "")
		},
		"WebSocket": func(s *revocableSession) {
			s.request("GET", "/v3/watch", "", "Connection", "Upgrade", "Upgrade", "websocket",
				"Sec-WebSocket-Version", "13", "Sec-WebSocket-Key", "AAAAAAAAAAAAAAAAAAAAAA==")
		},
		"gRPC login": func(s *revocableSession) {
			_, err := pb.NewAuthClient(s.grpc()).Authenticate(s.ctx, &pb.AuthenticateRequest{Name: "ann", Password: s.password})
			require.NoError(s.t, err)
		},
		"gRPC token": func(s *revocableSession) {
			_, err := pb.NewKVClient(s.grpc()).Range(metadata.AppendToOutgoingContext(s.ctx, "token", s.password), key)
			require.NoError(s.t, err)
		},
		"library": func(s *revocableSession) {
			lib, err := understudy.Open(understudy.Options{
				Monitors: []string{s.at}, Dial: s.dial, User: "ann", Password: s.password, CAFile: s.ca,
			})
			require.NoError(s.t, err)
			s.readers.Go(func() { <-s.ctx.Done(); lib.Close() })
			_, err = lib.State(s.ctx)
			require.NoError(s.t, err)
		},
	}
}

// revocableSession is a client that keeps its connections until the server closes them or ctx is done.
type revocableSession struct {
	t                *testing.T
	ctx              context.Context
	readers          *sync.WaitGroup
	host             secure.Dial
	ca, at, password string

	mu    sync.Mutex // guards conns
	conns []*trackedConn
}

// trackedConn records calls to Close, which every client here makes as soon as the server closes the connection.
type trackedConn struct {
	net.Conn
	closed atomic.Bool
}

func (c *trackedConn) Close() error {
	c.closed.Store(true)
	return c.Conn.Close()
}

func (s *revocableSession) dial(ctx context.Context, network, address string) (net.Conn, error) {
	conn, err := s.host(ctx, network, address)
	if err != nil {
		return nil, err
	}
	tracked := &trackedConn{Conn: conn}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.conns = append(s.conns, tracked)
	context.AfterFunc(s.ctx, func() { _ = conn.Close() })
	return tracked, nil
}

func (s *revocableSession) open() (open []*trackedConn) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, conn := range s.conns {
		if !conn.closed.Load() {
			open = append(open, conn)
		}
	}
	return open
}

func (s *revocableSession) dialTLS() secure.Dial {
	user, err := secure.NewLogin(secure.Credentials{User: "ann", CAFile: s.ca}, s.dial, zerolog.Nop())
	require.NoError(s.t, err)
	return user.Dial
}

// request sends an HTTP request that must succeed, and reads the response in the background.
func (s *revocableSession) request(method, path, body string, header ...string) {
	r, err := http.NewRequestWithContext(s.ctx, method, "http://"+s.at+path, strings.NewReader(body))
	require.NoError(s.t, err)
	r.Header.Set("Authorization", "Bearer "+s.password)
	for i := 0; i < len(header); i += 2 {
		r.Header.Set(header[i], header[i+1])
	}
	res, err := (&http.Transport{DialContext: s.dialTLS()}).RoundTrip(r) //nolint:bodyclose // the reader closes it
	require.NoError(s.t, err)
	s.readers.Go(func() {
		_, _ = io.Copy(io.Discard, res.Body)
		_ = res.Body.Close()
	})
	require.Less(s.t, res.StatusCode, http.StatusMultipleChoices, "%s at %s", path, s.at)
}

func (s *revocableSession) grpc() *grpc.ClientConn {
	dial := s.dialTLS()
	conn, err := grpc.NewClient("passthrough:///"+s.at, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) { return dial(ctx, "tcp", address) }))
	require.NoError(s.t, err)
	s.readers.Go(func() { <-s.ctx.Done(); _ = conn.Close() })
	return conn
}
