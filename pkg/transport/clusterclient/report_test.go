package clusterclient

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// reportOfOneSecond returns what a fakeMonitor holds after a request that waited for a second.
func reportOfOneSecond(failed uint64) *wire.ClientReport {
	return &wire.ClientReport{Failed: failed, LongestUS: 1e6}
}

func TestReports_UseOnlyCurrentMonitor(t *testing.T) {
	withMonitors(t, func(t *testing.T, c *Cluster, first, last *fakeMonitor) {
		c.unreported.add(1, time.Second)
		time.Sleep(10 * time.Second)

		require.Equal(t, reportOfOneSecond(1), first.total.Load())
		require.Nil(t, last.total.Load())
	})
}

func TestReports_BypassHungMonitor(t *testing.T) {
	withMonitors(t, func(t *testing.T, c *Cluster, first, last *fakeMonitor) {
		first.isHung.Store(true)
		c.unreported.add(1, time.Second)
		time.Sleep(reportDelay + reportHedgeDelay + 50*time.Millisecond)

		require.Equal(t, reportOfOneSecond(1), last.total.Load())
		require.Equal(t, reportOfOneSecond(0), first.total.Load(), "a failure must be counted only once")
	})
}

func TestReports_AreKeptUntilAccepted(t *testing.T) {
	withMonitors(t, func(t *testing.T, c *Cluster, first, last *fakeMonitor) {
		first.isNode.Store(true)
		last.isNode.Store(true)
		c.unreported.add(1, time.Second)
		time.Sleep(10 * time.Second)

		last.isNode.Store(false)
		time.Sleep(10 * time.Second)
		require.Equal(t, reportOfOneSecond(1), last.total.Load())
	})
}

func TestReports_StopRetryingUntilNextSlowRequest(t *testing.T) {
	withMonitors(t, func(t *testing.T, c *Cluster, first, last *fakeMonitor) {
		first.isNode.Store(true)
		last.isNode.Store(true)
		c.unreported.add(1, time.Second)
		time.Sleep(5 * time.Minute)
		require.EqualValues(t, maxReportAttempts, last.posts.Load())

		last.isNode.Store(false)
		c.unreported.add(0, slowThreshold)
		time.Sleep(time.Second)
		require.Equal(t, reportOfOneSecond(1), last.total.Load())
	})
}

func TestReports_SurviveLongDisconnection(t *testing.T) {
	withMonitors(t, func(t *testing.T, c *Cluster, first, last *fakeMonitor) {
		first.isHung.Store(true)
		last.isHung.Store(true)
		c.unreported.add(1, time.Second)
		time.Sleep(5 * time.Minute)
		require.EqualValues(t, maxReportAttempts, last.posts.Load())

		last.isHung.Store(false)
		time.Sleep(time.Minute)
		require.Equal(t, reportOfOneSecond(1), last.total.Load())
	})
}

// Two of the addresses are unreachable, and the others respond with 404.
func TestReportProxy_TriesEveryMonitorOnce(t *testing.T) {
	withMonitors(t, func(t *testing.T, c *Cluster, first, last *fakeMonitor) {
		start := time.Now()
		c.ReportProxy(t.Context(), wire.ProxyReport{Map: shopMap})
		require.LessOrEqual(t, time.Since(start), responseTimeout)

		c.ReportProxy(t.Context(), wire.ProxyReport{Map: protocol.DefaultMap}) // The client may not read this map.
		time.Sleep(time.Minute)
		require.EqualValues(t, 1, first.proxyPosts.Load())
		require.EqualValues(t, 1, last.proxyPosts.Load())
	})
}
