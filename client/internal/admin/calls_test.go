package admin

import (
	"context"
	"net"
	"net/http"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

func TestReadinessAndEvents_IncludeConfiguredAdvice(t *testing.T) {
	c := New(Options{
		Monitors: []string{"m1:8080"}, Timeout: time.Millisecond, Notify: func(string) {}, Advice: "see the monitor's unit",
		Dial: func(context.Context, string, string) (net.Conn, error) { return nil, syscall.ECONNREFUSED },
	})
	defer c.Close()
	_, err := c.Readiness(t.Context())
	require.ErrorContains(t, err, "see the monitor's unit")
	err = c.Events(t.Context(), func(Event) error { return nil })
	require.ErrorContains(t, err, "see the monitor's unit")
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
