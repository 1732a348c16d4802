package clusterclient

import (
	"context"
	"encoding/json"
	"net/http"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// shopMap is the only map that the client may see.
const shopMap protocol.MapID = 7

// fakeMonitor announces an unreachable primary of shopMap.
type fakeMonitor struct {
	epoch   atomic.Uint32
	isStale atomic.Bool
	isHung  atomic.Bool
	streams atomic.Int32 // currently open

	isNode atomic.Bool                       // it accepts no reports
	total  atomic.Pointer[wire.ClientReport] // of the accepted reports; nil if there are none
	posts  atomic.Int32                      // reports received, including rejected ones

	proxyPosts atomic.Int32 // reports of proxies, which it rejects
}

func (m *fakeMonitor) serveReport(w http.ResponseWriter, r *http.Request) {
	m.posts.Add(1)

	var report wire.ClientReport
	if err := json.NewDecoder(r.Body).Decode(&report); err != nil || m.isNode.Load() {
		http.NotFound(w, r)
		return
	}

	total := report
	if earlier := m.total.Load(); earlier != nil {
		total = wire.ClientReport{Failed: earlier.Failed + report.Failed, LongestUS: max(earlier.LongestUS, report.LongestUS)}
	}
	m.total.Store(&total)

	if m.isHung.Load() {
		<-r.Context().Done()
	}
	_ = json.NewEncoder(w).Encode(report)
}

func (m *fakeMonitor) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	if r.URL.Path == wire.PathClientReport {
		m.serveReport(w, r)
	}
	if r.URL.Path == wire.PathProxyReport {
		m.proxyPosts.Add(1)
		http.NotFound(w, r)
	}
	if r.URL.Path != wire.PathEvents {
		return
	}
	m.streams.Add(1)
	defer m.streams.Add(-1)

	out := httpx.NewEventWriter(w)
	_ = out.Run(r.Context(), nil, func(bool) (<-chan struct{}, error) {
		if m.isHung.Load() {
			<-r.Context().Done()
		}

		epoch := protocol.Epoch(m.epoch.Load())
		out.AddPrimaries([]wire.PrimaryEvent{{Cluster: "c", Map: shopMap, Name: "app", Address: "app:1", Epoch: epoch}})
		out.AddKeepAlive("keep-alive", m.isStale.Load())
		return make(chan struct{}), nil
	})
}

type anonymousLogin struct{ *memnet.Host }

func (anonymousLogin) Authorization() string { return "" }
func (anonymousLogin) Addresses() []string   { return nil }

func startMonitor(t *testing.T, network *memnet.Net, name string) *fakeMonitor {
	t.Helper()
	ln, err := network.Host(name).Listen(t.Context(), name+":1")
	require.NoError(t, err)

	m := new(fakeMonitor)
	m.epoch.Store(1)
	server := &http.Server{Handler: m, ReadHeaderTimeout: time.Second}
	go func() { _ = server.Serve(ln) }()
	t.Cleanup(func() { _ = server.Close() })
	return m
}

// withMonitors runs fn with an idle client that follows first. Two unreachable addresses precede last.
func withMonitors(t *testing.T, fn func(t *testing.T, c *Cluster, first, last *fakeMonitor)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		network := memnet.New(1)
		defer network.Close()
		network.CutBoth("client", "cut")

		first, last := startMonitor(t, network, "first"), startMonitor(t, network, "last")

		c := Open(Options{Addresses: []string{"first:1", "cut:1", "cut:2", "last:1"}, Login: anonymousLogin{network.Host("client")}})
		defer c.Close()
		time.Sleep(time.Minute)
		require.Zero(t, network.Traffic("last"), "an idle client uses one monitor")
		fn(t, c, first, last)
	})
}

// The first monitor does not know that it has missed a failover.
func TestSubscription_ConsultsOthersWhileRequestWaits(t *testing.T) {
	withMonitors(t, func(t *testing.T, c *Cluster, first, last *fakeMonitor) {
		last.epoch.Store(2)
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		go func() { _, _ = c.Map(shopMap).Router.Range(ctx, &kv.RangeRequest{Map: shopMap, Key: "k"}) }()

		time.Sleep(990 * time.Millisecond)
		require.EqualValues(t, 1, c.Primary(shopMap).Epoch)
		time.Sleep(320 * time.Millisecond)
		require.EqualValues(t, 2, c.Primary(shopMap).Epoch)

		cancel()
		time.Sleep(4 * time.Second)
		require.Zero(t, first.streams.Load())
		require.EqualValues(t, 1, last.streams.Load())
	})
}

func TestSubscription_ConsultsOthersWhileMonitorIsStale(t *testing.T) {
	withMonitors(t, func(t *testing.T, c *Cluster, first, last *fakeMonitor) {
		// An election is no reason to leave.
		first.isStale.Store(true)
		time.Sleep(httpx.StaleTimeout - time.Second)
		require.EqualValues(t, 1, last.streams.Load())

		first.isStale.Store(false)
		time.Sleep(httpx.StaleTimeout)
		require.Zero(t, last.streams.Load())
		require.Equal(t, "first:1", c.routes.currentMonitor())

		// A lasting fault is.
		first.isStale.Store(true)
		time.Sleep(httpx.StaleTimeout + 3*time.Second)
		require.Zero(t, first.streams.Load())
		require.Equal(t, "last:1", c.routes.currentMonitor())
	})
}

func TestSubscription_MovesToHintOnlyAfterDelay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		network := memnet.New(1)
		defer network.Close()
		monitor, node := startMonitor(t, network, "monitor"), startMonitor(t, network, "app")
		c := Open(Options{Addresses: []string{"monitor:1"}, Login: anonymousLogin{network.Host("client")}})
		defer c.Close()
		time.Sleep(time.Minute)

		monitor.isHung.Store(true)
		node.epoch.Store(2)
		time.Sleep(2 * time.Second)
		require.EqualValues(t, 2, c.Primary(shopMap).Epoch, "the announced node is consulted")

		// While the node has no monitor either, the configured one may just be rebooting.
		node.isStale.Store(true)
		time.Sleep(time.Minute)
		require.Empty(t, c.routes.currentMonitor())

		node.isStale.Store(false)
		time.Sleep(hintDelay - time.Second)
		require.Empty(t, c.routes.currentMonitor())
		time.Sleep(4 * time.Second)
		require.Equal(t, "app:1", c.routes.currentMonitor())
	})
}

// Each unreachable address takes a second to skip, which must not delay the route.
func TestSubscription_ConsultsOthersBetweenMonitors(t *testing.T) {
	for name, leave := range map[string]func(first, last *fakeMonitor){
		"monitor hangs": func(first, _ *fakeMonitor) { first.isHung.Store(true) },
		"monitor lags": func(first, last *fakeMonitor) {
			first.isStale.Store(true)
			last.epoch.Store(2)
		},
	} {
		t.Run(name, func(t *testing.T) {
			withMonitors(t, func(t *testing.T, c *Cluster, first, last *fakeMonitor) {
				leave(first, last)
				time.Sleep(1100 * time.Millisecond)
				require.Empty(t, c.routes.currentMonitor())

				last.epoch.Store(3)
				time.Sleep(400 * time.Millisecond)
				require.EqualValues(t, 3, c.Primary(shopMap).Epoch)

				time.Sleep(3 * time.Second)
				require.Equal(t, "last:1", c.routes.currentMonitor())
				require.Zero(t, first.streams.Load())
				require.EqualValues(t, 1, last.streams.Load())
			})
		})
	}
}
