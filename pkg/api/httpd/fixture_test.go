package httpd

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/testkit/grants"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/secure"
)

// fixture is a server with small quota pools, running in virtual time. Its default handler reads the request body and, if
// the query contains "slow", blocks until the request is canceled.
type fixture struct {
	t      *testing.T
	net    *memnet.Net
	ledger *quota.Ledger
	conns  *listener
	secret string            // path of the secret file; empty without encryption
	logins map[string]string // Authorization header lines for the users ann and ben
}

type fixtureOptions struct {
	connections int64 // per pool
	calls       int64 // per pool, of which half may be watches; 0 means 10,000
	encrypted   bool  // also makes "member" a known host
	handler     http.HandlerFunc
	redis       RedisProtocol
	wrap        func(net.Listener) net.Listener
}

func withFixture(t *testing.T, o fixtureOptions, test func(f *fixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		calls := cmp.Or(o.calls, 10_000)
		pool := quota.Amounts{quota.Connections: o.connections, quota.Calls: calls, quota.Watches: calls / 2, quota.Bytes: 16 << 20}
		f := &fixture{t: t, net: memnet.New(1), logins: map[string]string{}}
		defer f.net.Close()
		anonymous := pool
		anonymous[quota.Watches] = 0
		f.ledger = quota.NewLedger(quota.Limits{Anonymous: anonymous, Clients: pool, Members: pool}, access.CallerFromContext)
		ln, err := f.net.Host("server").Listen(t.Context(), "server:80")
		require.NoError(t, err)
		if o.wrap != nil {
			ln = o.wrap(ln)
		}
		opts := Options{Handler: o.handler, HTTP2: echo{}, Redis: o.redis, Ledger: f.ledger, Users: new(access.Users)}
		if o.handler == nil {
			opts.Handler = http.HandlerFunc(slowHandler)
		}
		if o.encrypted {
			f.secret = filepath.Join(t.TempDir(), "secret")
			require.NoError(t, os.WriteFile(f.secret, []byte(secure.GenerateSecret()), 0o600))
			ln = f.keys("server").Listen(ln, func(host string) bool { return host == "member" })
			users := protocol.Users{Version: 1}
			for _, name := range []string{"ann", "ben"} {
				password, hash := access.NewPassword(name)
				f.logins[name] = "Authorization: Bearer " + password
				users.List = append(users.List, protocol.User{Name: name, Grants: grants.AllMaps(protocol.PermRead), Passwords: [][]byte{hash}})
			}
			opts.Users.Set(users)
		}
		f.conns = newListener(ln, opts)
		server := newServer(opts)
		go func() { _ = server.Serve(f.conns) }()
		defer func() {
			_ = server.Close()
			f.net.Crash("server") // closes the hijacked connections
			synctest.Sleep(time.Minute)
			require.Empty(t, f.conns.byOwner)
			for r := range pool {
				require.Zero(t, f.ledger.Used(quota.Resource(r)), quota.Resource(r))
			}
		}()
		test(f)
	})
}

func slowHandler(w http.ResponseWriter, r *http.Request) {
	_, err := httpx.ReadBody(w, r, 1<<20, nil)
	if err != nil {
		httpx.WriteError(w, err)
		return
	}
	if r.URL.Query().Has("slow") {
		<-r.Context().Done()
	}
	_, _ = io.WriteString(w, "served")
}

// keys returns the TLS keys for a node on host.
func (f *fixture) keys(host string) *secure.Keys {
	self := access.Peer{Role: access.RoleNode, Name: host, UUID: "u1", Incarnation: protocol.Incarnation{Count: 1, Nonce: "aa"}}
	keys, err := secure.Open(secure.Options{SecretFile: f.secret, Self: self, Dial: f.net.Host(host).Dial})
	require.NoError(f.t, err)
	return keys
}

// connCount returns the number of connections that a caller holds.
func (f *fixture) connCount(kind quota.Kind, name string) int {
	synctest.Wait()
	f.conns.mu.Lock()
	defer f.conns.mu.Unlock()
	return len(f.conns.byOwner[quota.Caller{Kind: kind, Name: name}])
}

// client is the client side of a connection.
type client struct {
	net.Conn
	in *bufio.Reader
}

func (f *fixture) dialWith(dial secure.Dial) *client {
	f.t.Helper()
	conn, err := dial(f.t.Context(), "tcp", "server:80")
	require.NoError(f.t, err)
	f.t.Cleanup(func() { _ = conn.Close() })
	synctest.Wait()
	return &client{conn, bufio.NewReader(conn)}
}

// connect opens a connection from the given host. The TLS handshake is deferred until the first request.
func (f *fixture) connect(from string) *client {
	f.t.Helper()
	return f.dialWith(func(ctx context.Context, network, address string) (net.Conn, error) {
		conn, err := f.net.Host(from).Dial(ctx, network, address)
		if err != nil || f.secret == "" {
			return conn, err
		}
		return tls.Client(conn, &tls.Config{InsecureSkipVerify: true, CurvePreferences: []tls.CurveID{tls.X25519}}), nil //nolint:gosec // no secrets are sent
	})
}

// memberHeader is the header line that identifies a cluster member.
const memberHeader = "Host: " + access.MemberHost

// send writes a request such as "GET /" with the given header lines.
func (c *client) send(request string, lines ...string) *client {
	header := strings.Join(append(lines, ""), "\r\n")
	if !strings.Contains(header, "Host:") {
		header += "Host: localhost\r\n"
	}
	_, _ = fmt.Fprintf(c, "%s HTTP/1.1\r\n%s\r\n", request, header) // errors surface in the response
	synctest.Wait()
	return c
}

// readResponse reads a response. It returns status 0 if none arrives within a second.
func (c *client) readResponse() (status int, header http.Header, body string) {
	_ = c.SetReadDeadline(time.Now().Add(time.Second))
	res, err := http.ReadResponse(c.in, nil)
	if err != nil {
		return 0, nil, ""
	}
	defer res.Body.Close()
	text, _ := io.ReadAll(res.Body)
	return res.StatusCode, res.Header, string(text)
}

func (c *client) readStatus() int {
	status, _, _ := c.readResponse()
	return status
}

func (c *client) roundTrip(request string, lines ...string) int {
	return c.send(request, lines...).readStatus()
}
