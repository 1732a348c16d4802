package admin

import (
	"context"
	"io"
	"net"
	"net/http"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

func TestReadinessAndEvents_IncludeConfiguredAdvice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := New(Options{
			Monitors: []string{"m1:8080"}, Timeout: time.Millisecond, Notify: func(string) {}, Advice: "see the monitor's unit",
			Dial: func(context.Context, string, string) (net.Conn, error) { return nil, syscall.ECONNREFUSED },
		})
		defer c.Close()
		_, err := c.Readiness(t.Context())
		require.ErrorContains(t, err, "see the monitor's unit")
		err = c.Events(t.Context(), func(Event) error { return nil })
		require.ErrorContains(t, err, "see the monitor's unit")
	})
}

// The only address is a load balancer, which first picks a monitor that is partitioned from its peers.
func TestEvents_LeavesStaleMonitor(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		var streams atomic.Int32
		balancer := f.monitor("balancer", func(w http.ResponseWriter, r *http.Request) {
			isStale := streams.Add(1) == 1
			out := httpx.NewEventWriter(w)
			_ = out.Run(r.Context(), nil, func(bool) (<-chan struct{}, error) {
				out.AddKeepAlive("keep-alive", isStale)
				if !isStale {
					out.AddPrimaries([]wire.PrimaryEvent{{Name: "app2", Epoch: 2}})
				}
				return make(chan struct{}), nil
			})
		})

		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		start := time.Now()
		err := f.client(5*time.Second, balancer).Events(ctx, func(Event) error { return io.EOF })
		require.ErrorIs(t, err, io.EOF)
		require.Equal(t, httpx.StaleTimeout, time.Since(start).Round(time.Second))
	})
}

func TestCheckRead_ToleratesBacklogAndHungAddress(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		hung := f.monitor("m1", func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() })
		slow := f.monitor("m2", func(w http.ResponseWriter, _ *http.Request) {
			time.Sleep(protocol.MaxCommitDelay)
			_, _ = w.Write([]byte(`{"health":"true"}`))
		})

		start := time.Now()
		require.NoError(t, f.client(5*time.Second, hung, slow).CheckRead(t.Context()))
		require.Equal(t, protocol.MaxCommitDelay, time.Since(start))

		require.ErrorContains(t, f.client(5*time.Second, hung).CheckRead(t.Context()), "read through "+hung)
	})
}
