package server

import (
	"context"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/monitor/internal/coordinator"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// maps is a registry that has only maps.
type maps map[protocol.MapID]protocol.MapConfig

func (m maps) State() registry.Registry { return registry.Registry{Cluster: "c1", Maps: m} }
func (m maps) Apply(context.Context, registry.Command) (registry.Registry, error) {
	return m.State(), nil
}
func (m maps) HandOver(context.Context, string) error { return nil }
func (m maps) Leader() bool                           { return true }
func (m maps) Informed() bool                         { return true }
func (m maps) LeaderName() string                     { return "m1" }
func (m maps) Term() uint64                           { return 1 }

// The clients of dropped maps would else look for a primary for as long as the monitor runs.
func TestNothingIsKeptOfDroppedMaps(t *testing.T) {
	known := maps{0: {Name: "default"}, 7: {Map: 7, Name: "orders"}}
	c := coordinator.New(coordinator.Options{Name: "m1", Registry: known, Log: zerolog.Nop()})
	m := &monitor{coordinator: c, requests: newRequests(nil)}
	m.serve(Options{Options: daemon.Options{Name: "m1", Network: daemon.TCP()}}, prometheus.NewRegistry())
	ctx, cancel := context.WithCancel(t.Context())
	defer func() {
		cancel()
		require.NoError(t, m.port.Maps.Run(ctx))
	}()
	_, err := m.port.Maps.Of(7)
	require.NoError(t, err)
	m.set(protocol.DefaultSettings())
	require.Len(t, m.port.Maps.All(), 1)
	delete(known, 7)
	m.set(protocol.DefaultSettings())
	require.Empty(t, m.port.Maps.All())
	_, err = m.port.Maps.Of(7)
	require.Equal(t, problem.NotFound, problem.CodeOf(err))
}

// A node that was removed would else be shown for as long as the monitor runs.
func TestNothingIsKeptOfRemovedNodes(t *testing.T) {
	reg, nodes := prometheus.NewRegistry(), []string{"app1", "app2"}
	m := newClientMetrics(reg, func() []string { return nodes })
	m.observe("get", 200, "app1", time.Millisecond)
	m.observe("get", 404, "app2", time.Millisecond)
	m.observe("put", 204, "app2", time.Millisecond) // no read
	m.observe("get", 503, "", time.Millisecond)     // nobody answered
	m.resent("app2")
	count := func() int {
		n, err := testutil.GatherAndCount(reg, "understudy_proxy_reads_total", "understudy_proxy_reads_resent_total")
		require.NoError(t, err)
		return n
	}
	require.Equal(t, 3, count())
	nodes = []string{"app1"}
	require.Equal(t, 1, count())
	require.InDelta(t, 1, testutil.ToFloat64(m.reads.WithLabelValues("app1")), 0)
}
