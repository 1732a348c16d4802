package proxy

import (
	"bufio"
	"context"
	"io"
	"net"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/understudy/understudytest"
)

const (
	smallLimit    = 64 // connections of the proxy in withSmallProxy
	smallPassword = "local-password-for-tests"
	authCommand   = "AUTH " + smallPassword
)

// withSmallProxy runs a proxy in virtual time. open returns new connections, which it has accepted.
func withSmallProxy(t *testing.T, test func(t *testing.T, open func(count int) []net.Conn)) {
	synctest.Test(t, func(t *testing.T) {
		cluster := understudytest.NewCluster(t)
		network := memnet.New(1)
		defer network.Close()
		host := network.Host("app")
		ln, err := host.Listen(t.Context(), "app:7379")
		require.NoError(t, err)

		ctx, stop := context.WithCancel(t.Context())
		done := make(chan error)
		go func() {
			socket := Socket{Listener: ln, Address: "app:7379", Passwords: []string{smallPassword}}
			done <- Run(ctx, &Sockets{Clients: []Socket{socket}}, Options{
				Addresses: cluster.Options().Monitors,
				Login:     openLogin(cluster.Options().Dial),
				Map:       protocol.DefaultMapName,
				Memory:    MinMemory,
				OpenFiles: 4 * smallLimit,
			})
		}()
		defer func() {
			stop()
			require.NoError(t, <-done)
		}()

		test(t, func(count int) (conns []net.Conn) {
			for range count {
				conn, err := host.Dial(t.Context(), "tcp", "app:7379")
				require.NoError(t, err)
				conns = append(conns, conn)
				synctest.Wait()
			}
			return conns
		})
	})
}

// exchange sends a line, and returns the first line of the response, or "" if conn is closed.
func exchange(conn net.Conn, line string) string {
	_, _ = io.WriteString(conn, line+"\r\n")
	response, _, _ := bufio.NewReader(conn).ReadLine()
	return string(response)
}

func TestRun_AdmitsSimultaneousConnectionsUpToLimit(t *testing.T) {
	for _, count := range []int{smallLimit - 1, smallLimit, smallLimit + 1} {
		withSmallProxy(t, func(t *testing.T, open func(int) []net.Conn) {
			for i, conn := range open(count) {
				if i < smallLimit {
					require.Equal(t, "+OK", exchange(conn, authCommand))
				} else {
					require.Contains(t, exchange(conn, authCommand), "max number of clients")
				}
			}
		})
	}
}

func TestRun_DisplacesLeakedConnections(t *testing.T) {
	withSmallProxy(t, func(t *testing.T, open func(int) []net.Conn) {
		leaked := open(smallLimit)
		for _, conn := range leaked {
			require.Equal(t, "+OK", exchange(conn, authCommand))
			time.Sleep(time.Millisecond)
		}
		time.Sleep(time.Minute)

		const newClients = 20
		var logins sync.WaitGroup
		replies := make([]string, newClients)
		for i, conn := range open(newClients) {
			logins.Go(func() { replies[i] = exchange(conn, authCommand) })
		}
		logins.Wait()
		require.Equal(t, slices.Repeat([]string{"+OK"}, newClients), replies)

		for i, conn := range leaked {
			require.Equal(t, i >= newClients, exchange(conn, "PING") == "+PONG", "connection %d", i)
		}
	})
}

func TestRun_EvictsUnauthenticatedFlood(t *testing.T) {
	withSmallProxy(t, func(t *testing.T, open func(int) []net.Conn) {
		established := open(1)[0]
		require.Equal(t, "+OK", exchange(established, authCommand))

		flood := open(2*smallLimit + smallLimit/32)
		for _, conn := range flood[:smallLimit] {
			require.Empty(t, exchange(conn, "PING"))
		}

		require.Equal(t, "+OK", exchange(open(1)[0], authCommand))
		require.Equal(t, "+OK", exchange(established, "SET key value"))
	})
}

func TestRun_ServesMonitoringAtConnectionLimit(t *testing.T) {
	withSmallProxy(t, func(t *testing.T, open func(int) []net.Conn) {
		for range smallLimit {
			require.Equal(t, "+OK", exchange(open(1)[0], authCommand))
		}

		get := func(path, header string) string {
			return exchange(open(1)[0], "GET "+path+" HTTP/1.1\r\nHost: localhost\r\n"+header)
		}
		const login = "Authorization: Bearer " + smallPassword + "\r\n"
		require.Contains(t, get("/v1/kv/key", login), "503")
		require.Contains(t, get("/metrics", login), "200")
		require.Contains(t, get("/metrics", ""), "401")
		require.Contains(t, get("/livez", login), "200")
		require.Contains(t, get("/livez", ""), "200")
	})
}
