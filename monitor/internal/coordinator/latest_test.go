package coordinator

import (
	"context"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
)

func TestNewsAreToldOnce(t *testing.T) {
	reg := &lagging{state: at(29), leads: true}
	measures, err := NewMetrics(prometheus.NewRegistry())
	require.NoError(t, err)
	c := New(Options{
		Name: "m1", Membership: alone{}, Registry: reg, Config: failover.DefaultConfig(), Dial: new(net.Dialer).DialContext,
		Applied: func(registry.Registry) {}, Disk: func() error { return nil }, Metrics: measures, Log: zerolog.Nop(),
	})
	_, _, changed := c.Latest()
	ctx, cancel := context.WithCancel(t.Context())
	var running sync.WaitGroup
	running.Go(func() { require.NoError(t, c.Run(ctx)) })
	requireChange(t, changed)

	primaries, history, changed := c.Latest()
	require.Len(t, primaries, 1)
	primary := primaries[0]
	require.EqualValues(t, 29, primary.Epoch)
	require.EqualValues(t, 29, primary.Version)
	require.Equal(t, "c", primary.Cluster)
	require.Empty(t, primary.Name, "its node is not known")
	require.Empty(t, history)
	require.NoError(t, c.do(func(time.Time) {}))
	select {
	case <-changed:
		t.Fatal("there were no other news")
	default:
	}

	reg.mu.Lock()
	reg.state.History = []registry.HistoryEvent{{ID: 7}}
	reg.mu.Unlock()
	c.RegistryChanged()
	requireChange(t, changed)
	_, history, changed = c.Latest()
	require.EqualValues(t, 7, history[0].ID)

	cancel()
	running.Wait()
	requireChange(t, changed)
	primaries, _, changed = c.Latest()
	require.EqualValues(t, 29, primaries[0].Epoch)
	require.Nil(t, changed, "there will be no other")
}

func requireChange(t *testing.T, changed <-chan struct{}) {
	t.Helper()
	select {
	case <-changed:
	case <-time.After(5 * time.Second):
		t.Fatal("nothing has changed")
	}
}
