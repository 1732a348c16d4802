package proxy

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"understudy.example/client/redis/server"
	"understudy.example/client/relay"
	"understudy.example/pkg/transport/wire"
)

// Each character of a timeline is half a minute. r is a rejection, u a use, b both, w a rejection while a client waits,
// and i one beside an idle connection that has used a key. In the result, ! marks the times at which the proxy is rejecting.
func TestClientHistory_FindsLastingRejections(t *testing.T) {
	for name, test := range map[string]struct{ timeline, want string }{
		"wrong password":      {"rrrrrr", "....!!"},
		"once a minute":       {"r.r.r.", "....!!"},
		"two typing errors":   {"rr......", "........"},
		"rare attempts":       {"r...r...r...r", "............."},
		"working application": {"rrrbrrrbrrrb", "............"},
		"blocked worker":      {"wwwwwwww", "........"},
		"idle application":    {"uiiiiiirrrrr", "...........!"},
		"corrected":           {"rrrrru.r", "....!..."},
		"stopped":             {"rrrrr....................", "....!!!!!!!!!!!!!!!!!!!!."},
		"occasional retries":  {"rrrrr..........r..........", "....!!!!!!!!!!!!!!!!!!!!!!"},
	} {
		var h clientHistory
		var a server.Activity
		got, now := "", time.Unix(0, 0)
		for _, event := range test.timeline {
			a.Waiting = 0
			if event == 'w' {
				a.Waiting = 1
			}
			a.KeyUsers = 0
			if event == 'i' {
				a.KeyUsers = 1
			}
			if event == 'u' || event == 'b' {
				a.KeyRequests++
			}
			if event != '.' && event != 'u' {
				a.LoginRejections++
			}

			h.observe(now, a)
			got += map[bool]string{false: ".", true: "!"}[h.isRejecting]
			now = now.Add(30 * time.Second)
		}
		require.Equal(t, test.want, got, name)
	}
}

// health returns the header of /health, whose status must not depend on the proxy's use.
func (f *relayFixture) health() http.Header {
	conn := f.send(proxyAddress, "GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n")
	defer conn.Close()

	res, err := http.ReadResponse(bufio.NewReader(conn), nil)
	require.NoError(f.t, err)
	require.NoError(f.t, res.Body.Close())
	require.Equal(f.t, http.StatusOK, res.StatusCode)
	return res.Header
}

func (f *relayFixture) useAfter(wait time.Duration) wire.ProxyState {
	time.Sleep(wait)
	return wire.ProxyState(f.health().Get(wire.HeaderUse))
}

// useAfterRepeating sends commands on a new connection every ten seconds, for over two minutes.
func (f *relayFixture) useAfterRepeating(commands ...string) wire.ProxyState {
	for range 14 {
		f.do(relayAddress, commands...)
		time.Sleep(10 * time.Second)
	}
	return f.useAfter(0)
}

func TestUsage_CountsOnlyApplicationsAsRejected(t *testing.T) {
	for command, want := range map[string]wire.ProxyState{
		"AUTH wrong":                 wire.ProxyRejecting,
		"HELLO 3 AUTH default wrong": wire.ProxyRejecting,
		"GET k":                      wire.ProxyRejecting,
		"EVALSHA 00 1 k":             wire.ProxyRejecting,
		"PING":                       "",
		"INFO":                       "",
	} {
		withRelay(t, func(f *relayFixture) {
			f.startProxy("right")
			require.Equal(f.t, want, f.useAfterRepeating(command), command)

			f.do(relayAddress, "AUTH right", "GET k")
			require.Empty(f.t, f.useAfter(0))
		})
	}
}

func TestUsage_IgnoresRejectionsOnlyBesideApplication(t *testing.T) {
	const login = "AUTH " + urlPassword + "\r\n"
	for request, want := range map[string]wire.ProxyState{
		login + "BLPOP jobs 0\r\n":   "",
		login + "SUBSCRIBE news\r\n": "",
		"GET /v1/watch?prefix=k HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer " + urlPassword + "\r\n\r\n": "",
		"GET /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer " + urlPassword + "\r\n\r\n":           "",
		login + "GET k\r\n":         "", // It has been idle since.
		login + "GET k\r\nQUIT\r\n": wire.ProxyRejecting,
		login + "INFO\r\n":          wire.ProxyRejecting,
	} {
		withRelay(t, func(f *relayFixture) {
			f.startProxy("right")
			defer f.send(proxyAddress, request).Close()
			require.Equal(f.t, want, f.useAfterRepeating("AUTH wrong"), request)
		})
	}

	withRelay(t, func(f *relayFixture) {
		f.startProxy("right")
		exporter := []string{"AUTH wrong", "AUTH right", "PING", "INFO", "CONFIG GET *", "DBSIZE", "CLIENT LIST"}
		require.Equal(f.t, wire.ProxyRejecting, f.useAfterRepeating(exporter...))
	})
}

func TestUsage_CountsEtcdClientUntilItLeaves(t *testing.T) {
	withRelay(t, func(f *relayFixture) {
		f.startProxy("right")
		dial := func(ctx context.Context, address string) (net.Conn, error) { return f.host.Dial(ctx, "tcp", address) }
		conn, err := grpc.NewClient("passthrough:///"+proxyAddress,
			grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithContextDialer(dial))
		require.NoError(f.t, err)
		defer conn.Close()

		login, err := pb.NewAuthClient(conn).Authenticate(f.ctx, &pb.AuthenticateRequest{Name: "app", Password: urlPassword})
		require.NoError(f.t, err)
		ctx := metadata.AppendToOutgoingContext(f.ctx, "token", login.Token)
		_, err = pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte("k")})
		require.NoError(f.t, err)
		require.Empty(f.t, f.useAfterRepeating("AUTH wrong"))

		require.NoError(f.t, conn.Close())
		require.Equal(f.t, wire.ProxyRejecting, f.useAfterRepeating("AUTH wrong"))
	})
}

func TestUsage_ReportsRecentClients(t *testing.T) {
	withRelay(t, func(f *relayFixture) {
		f.startProxy()
		hasClientsAfter := func(wait time.Duration) bool {
			time.Sleep(wait)
			return f.health().Get(wire.HeaderClients) != ""
		}
		require.False(f.t, hasClientsAfter(time.Minute), "the relay's own connection is no client")
		require.Contains(f.t, f.do(relayAddress, "INFO clients"), "connected_clients:1\r")

		idle := f.send(relayAddress, "PING\r\n")
		require.True(f.t, hasClientsAfter(time.Second))
		require.NoError(f.t, idle.Close())
		require.False(f.t, hasClientsAfter(time.Second))

		f.do(relayAddress, "GET k")
		require.True(f.t, hasClientsAfter(usageMemory-time.Second))
		require.False(f.t, hasClientsAfter(2*usageInterval))
	})
}

func TestUsage_RemembersRelay(t *testing.T) {
	withRelay(t, func(f *relayFixture) {
		f.startProxy()
		require.Empty(f.t, f.useAfter(2*unusedDelay), "the project is idle")

		// The delay starts again with the proxy.
		f.stopRelay()
		require.Empty(f.t, f.useAfter(unusedDelay-time.Second))
		f.stopProxy()
		f.startProxy()
		require.Empty(f.t, f.useAfter(unusedDelay-time.Second))
		require.Equal(f.t, wire.ProxyUnused, f.useAfter(2*time.Second))

		// Neither a restart nor a client on the host is evidence of the project.
		f.stopProxy()
		f.startProxy()
		f.do(proxyAddress, "AUTH "+urlPassword, "GET k")
		require.Equal(f.t, wire.ProxyUnused, f.useAfter(0))

		require.NoError(f.t, os.Remove(filepath.Join(f.stateDir, RelayStateName)))
		require.Empty(f.t, f.useAfter(2*usageInterval))
		f.do(relaySocketAddress, "GET k")
		require.Empty(f.t, f.useAfter(2*unusedDelay), "no relay has announced itself since")
	})
}

func TestUsage_KeepsRunningRelayWhenInstallerForgets(t *testing.T) {
	withRelay(t, func(f *relayFixture) {
		f.startProxy()
		time.Sleep(time.Minute)
		require.NoError(f.t, os.Remove(filepath.Join(f.stateDir, RelayStateName)))
		time.Sleep(time.Minute)

		f.stopRelay()
		require.Equal(f.t, wire.ProxyUnused, f.useAfter(unusedDelay+time.Second))
	})
}

func TestUsage_LimitsAnnouncements(t *testing.T) {
	withRelay(t, func(f *relayFixture) {
		f.stopRelay()
		f.startProxy()

		for i := 1; i <= maxAnnouncements+1; i++ {
			conn, err := f.network.Host(fmt.Sprint(relay.AnnouncementPrefix, i)).Dial(f.ctx, "tcp", relaySocketAddress)
			require.NoError(f.t, err)
			defer conn.Close()

			require.NoError(f.t, conn.SetReadDeadline(time.Now().Add(time.Second)))
			_, err = conn.Read(make([]byte, 1))
			require.ErrorIs(f.t, err, map[bool]error{false: os.ErrDeadlineExceeded, true: io.EOF}[i > maxAnnouncements])
		}
		require.Contains(f.t, f.do(relaySocketAddress, "PING"), "PONG")
	})
}

func TestRelay_LimitsRateOfAnnouncements(t *testing.T) {
	withRelay(t, func(f *relayFixture) {
		ln := f.listen(relaySocketAddress)
		time.AfterFunc(time.Minute-time.Second, func() { _ = ln.Close() })

		count := 0
		for conn, err := ln.Accept(); err == nil; conn, err = ln.Accept() {
			count++
			require.NoError(f.t, conn.Close())
		}
		require.InDelta(f.t, 12, count, 1)
	})
}
