package admin

import (
	"context"
	"net"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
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
