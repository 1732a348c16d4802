package proxy

import (
	"bufio"
	"context"
	"io"
	"net"
	"net/http"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/understudy/understudytest"
)

// openLogin connects to a cluster without encryption.
type openLogin func(ctx context.Context, network, address string) (net.Conn, error)

func (l openLogin) Dial(ctx context.Context, network, address string) (net.Conn, error) {
	return l(ctx, network, address)
}

func (openLogin) Authorization() string { return "" }
func (openLogin) Addresses() []string   { return nil }

// A connection that was accepted just before the proxy was told to stop has no other process to turn to.
func TestRun_ServesAcceptedConnectionsWhileStopping(t *testing.T) {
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
			done <- Run(ctx, &Sockets{Clients: []Socket{{Listener: ln, Address: "app:7379"}}}, Options{
				Addresses: cluster.Options().Monitors,
				Login:     openLogin(cluster.Options().Dial),
				Map:       protocol.DefaultMapName,
				Memory:    MinMemory,
				OpenFiles: 1024,
			})
		}()
		conn, err := host.Dial(t.Context(), "tcp", "app:7379")
		require.NoError(t, err)
		defer conn.Close()
		synctest.Wait()

		stop()
		time.Sleep(lingerTime / 2)
		_, err = host.Dial(t.Context(), "tcp", "app:7379")
		require.Error(t, err, "new connections are left to the next process")

		// The request also outlasts an outage.
		cluster.Hang()
		time.AfterFunc(2*time.Second, cluster.Resume)
		_, err = io.WriteString(conn, "PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\n\r\n")
		require.NoError(t, err)
		res, err := http.ReadResponse(bufio.NewReader(conn), nil)
		require.NoError(t, err)
		require.NoError(t, res.Body.Close())
		require.Equal(t, http.StatusNoContent, res.StatusCode)
		require.NoError(t, <-done)
	})
}

// docs/proxy.md lists these numbers.
func TestLimits_MatchGuide(t *testing.T) {
	ledger := quota.NewLedger(limitsFor(DefaultMemory, 1<<20), nil)
	require.EqualValues(t, 4096, ledger.Share(quota.Connections))
	require.EqualValues(t, 3072, ledger.Share(quota.Watches))
	require.EqualValues(t, 64<<20, ledger.Share(quota.Bytes))
}
