package daemon

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

func TestPortProbe_ReportsConsecutiveFailures(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var isBlocked atomic.Bool
		var dials atomic.Int32
		network := Network{dialTCP: func(_ context.Context, _, address string) (net.Conn, error) {
			dials.Add(1)
			if address == "m1:8081" && isBlocked.Load() {
				return nil, errors.New("connection refused")
			}
			conn, _ := net.Pipe()
			return conn, nil
		}}

		p := NewPortProbe(network, func() []string { return []string{"m1:8081", "m2:8081"} })
		go func() { _ = p.Run(t.Context()) }()

		// The first round is after one second.
		time.Sleep(6*PortProbeInterval + 500*time.Millisecond)
		require.EqualValues(t, 2*6, dials.Load())

		isBlocked.Store(true)
		time.Sleep((protocol.UnreachableAfter - 1) * time.Second)
		require.Empty(t, p.Failing())
		time.Sleep(time.Second)
		require.Equal(t, []string{"m1:8081"}, p.Failing())

		isBlocked.Store(false)
		time.Sleep(time.Second)
		require.Empty(t, p.Failing())
	})
}
