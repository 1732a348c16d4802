package server

import (
	"context"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/monitor/failover"
	"understudy.example/monitor/internal/coordinator"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/secure"
)

// logWatcher closes seen when text is first written to the log.
type logWatcher struct {
	text string
	seen chan struct{}
	once atomic.Bool
}

func (w *logWatcher) Write(line []byte) (int, error) {
	if strings.Contains(string(line), w.text) && !w.once.Swap(true) {
		close(w.seen)
	}
	return len(line), nil
}

// A monitor whose rules hang still accepts connections, but its watchdog must detect the hang. The test runs in real
// time because synctest cannot advance past a blocked mutex.
func TestWatchdog_DetectsHungCoordinator(t *testing.T) {
	testsize.FullOnly(t)
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	require.NoError(t, ln.Close())
	log := &logWatcher{text: `"will_be_killed":true`, seen: make(chan struct{})}
	notified := make(chan string, 1000)
	o := DefaultOptions()
	o.Listen, o.Data, o.Log = ln.Addr().String(), t.TempDir(), zerolog.New(log)
	o.SecretFile = filepath.Join(t.TempDir(), "secret")
	require.NoError(t, os.WriteFile(o.SecretFile, []byte(secure.GenerateSecret()), 0o600))
	o.Supervisor = daemon.Supervisor{Watchdog: 2 * time.Second, Notify: func(m string) error { notified <- m; return nil }}
	require.NoError(t, o.Secure(access.Peer{Role: access.RoleMonitor, Name: o.Name}))

	listener, err := o.Network.Listen(t.Context(), o.Listen)
	require.NoError(t, err)
	m, err := open(t.Context(), o, nil)
	require.NoError(t, err)
	g := daemon.NewGroup(t.Context(), o.Log)
	g.Go("coordinator", m.coordinator.Run)
	m.endpoint.Start(g, listener)
	defer func() {
		g.Stop()
		require.NoError(t, g.Wait())
		require.NoError(t, m.store.Close())
	}()
	require.Equal(t, "READY=1", <-notified)
	for range 3 {
		require.Equal(t, "WATCHDOG=1", <-notified)
	}

	blocked, release := make(chan struct{}), make(chan struct{})
	go func() {
		_ = m.coordinator.RunEvent(func(*failover.Monitor, time.Time) { close(blocked); <-release })
	}()
	<-blocked
	for len(notified) > 0 {
		<-notified
	}
	<-log.seen
	require.LessOrEqual(t, len(notified), 1, "one notification may have been in flight")
	close(release)
	for range 3 {
		require.Equal(t, "WATCHDOG=1", <-notified)
	}
}

// fakeStore is a store whose registry contains only maps.
type fakeStore map[protocol.MapID]protocol.MapConfig

func (f fakeStore) State() registry.Registry { return registry.Registry{Cluster: "c1", Maps: f} }

func (f fakeStore) Apply(context.Context, registry.Command) (registry.Registry, error) {
	return f.State(), nil
}

func (f fakeStore) TransferLeadership(context.Context, string) error { return nil }

func (f fakeStore) IsLeader() bool { return true }

func (f fakeStore) CaughtUpWithLeader() bool { return true }

func (f fakeStore) LeaderName() string { return "m1" }

func (f fakeStore) Term() uint64 { return 1 }

// Otherwise, the clients of deleted maps would keep looking for a primary for as long as the monitor runs.
func TestApplySettings_ReleasesDeletedMaps(t *testing.T) {
	known := fakeStore{0: {Name: "default"}, 7: {Map: 7, Name: "orders"}}
	c := coordinator.New(coordinator.Options{Name: "m1", Store: known, Log: zerolog.Nop()})
	m := &monitor{coordinator: c, requests: newRequestTotals(nil)}
	m.newEndpoint(Options{Name: "m1", Network: daemon.TCP()}, prometheus.NewRegistry())
	ctx, cancel := context.WithCancel(t.Context())
	defer func() {
		cancel()
		require.NoError(t, m.endpoint.Maps.Run(ctx))
	}()
	_, err := m.endpoint.Maps.Client(7)
	require.NoError(t, err)
	m.applySettings(protocol.DefaultSettings())
	require.Len(t, m.endpoint.Maps.All(), 1)
	delete(known, 7)
	m.applySettings(protocol.DefaultSettings())
	require.Empty(t, m.endpoint.Maps.All())
	_, err = m.endpoint.Maps.Client(7)
	require.Equal(t, problem.NoPrimary, problem.CodeOf(err), "the registry does not list it as dropped")
}

// Otherwise, a removed node's metrics would be exported for as long as the monitor runs.
func TestClientMetrics_DropRemovedNodes(t *testing.T) {
	reg, nodes := prometheus.NewRegistry(), []string{"app1", "app2"}
	m := newClientMetrics(reg, func() []string { return nodes })
	m.observe("get", 200, "app1", time.Millisecond)
	m.observe("get", 404, "app2", time.Millisecond)
	m.observe("put", 204, "app2", time.Millisecond) // not a read
	m.observe("get", 503, "", time.Millisecond)     // no node responded
	m.countFallback("app2")
	count := func() int {
		n, err := testutil.GatherAndCount(reg, "understudy_proxy_reads_total", "understudy_proxy_read_retries_total")
		require.NoError(t, err)
		return n
	}
	require.Equal(t, 3, count())
	nodes = []string{"app1"}
	require.Equal(t, 1, count())
	require.InDelta(t, 1, testutil.ToFloat64(m.reads.WithLabelValues("app1")), 0)
}
