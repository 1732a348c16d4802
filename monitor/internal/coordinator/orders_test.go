package coordinator

import (
	"context"
	"errors"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol/failover"
	protocolregistry "understudy.example/pkg/protocol/registry"
)

// A monitor that stops keeps nobody waiting for the end of a change.
func TestTheEndOfAChangeIsNotWaitedForByOneThatStops(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		measures, err := NewMetrics(prometheus.NewRegistry())
		require.NoError(t, err)
		c := New(Options{
			Name: "m1", Membership: alone{}, Registry: &lagging{state: at(1), leads: true}, Config: failover.DefaultConfig(),
			Dial:    func(context.Context, string, string) (net.Conn, error) { return nil, errors.New("nobody is there") },
			Applied: func(protocolregistry.Registry) {}, Disk: func() error { return nil }, Metrics: measures, Log: zerolog.Nop(),
		})
		accepted := func(*failover.Monitor, time.Time) (uint64, error) { return 1, nil }
		ctx, cancel := context.WithCancel(t.Context())
		result := make(chan error, 1)
		go func() { result <- c.Run(ctx) }()
		answer := make(chan error, 1)
		go func() {
			_, err := c.Change(t.Context(), accepted)
			answer <- err
		}()
		time.Sleep(50 * time.Millisecond)
		began := time.Now()
		cancel()
		require.NoError(t, <-result)
		require.Equal(t, problem.OutcomeUnknown, problem.CodeOf(<-answer))
		require.Zero(t, time.Since(began))
		_, err = c.Change(t.Context(), accepted)
		require.ErrorIs(t, err, ErrStopped)
	})
}
