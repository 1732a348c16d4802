package observability

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/requeststats"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
	"understudy.example/pkg/webui"
)

// The web UI's statistics match what the client measured, whichever route it used, and survive the loss of the primary.
func TestRequestStats_MatchClientMeasurements(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for _, accessPath := range []string{"library", "leader", "follower", "standby"} {
		run(accessPath, func(t *testing.T) {
			framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 3}, func(t *testing.T, c *framework.Cluster) {
				primary, standby := c.Roles()
				lib := c.Clients.Library()
				defer lib.Close()
				addr := map[string]string{
					"leader":   framework.MonitorAt(c.Monitors.Leader()),
					"follower": framework.MonitorAt(c.Monitors.Followers()[0]),
					"standby":  framework.NodeAt(standby),
				}[accessPath]
				seen := c.RequestStats(framework.NodeAt(standby))
				put := func() {
					start := time.Now()
					var err error
					if accessPath == "library" {
						_, err = lib.Put(context.Background(), "k", []byte("v"))
					} else if resp := c.HTTP.Put(addr, "k", "v"); resp.Code() != "" {
						err = resp.Failure()
					}
					seen.Requests, seen.LongestUS = seen.Requests+1, max(seen.LongestUS, requeststats.Microseconds(time.Since(start)))
					if err != nil {
						seen.Failed++
					}
				}
				requireStats := func(failed int) {
					t.Helper()
					shown := c.RequestStats(framework.MonitorAddress)
					require.EqualValues(t, failed, seen.Failed)
					require.Equal(t, [2]uint64{seen.Requests, seen.Failed}, [2]uint64{shown.Requests, shown.Failed})
					require.InDelta(t, seen.LongestUS, shown.LongestUS, 10e3, "latencies should differ only by the network delay")
				}
				for range 20 {
					put()
				}
				requireStats(0)

				c.Nodes.PowerOff(primary)
				put()
				require.Greater(t, seen.LongestUS, uint32(200e3))
				requireStats(0)

				c.Nodes.Start(primary)
				c.WaitInSync(c.Nodes.Names()...)
				c.Admin.MustSend(http.MethodPatch, "/v1/config", `{"min_replicas":2}`)
				c.Nodes.Crash(primary)
				time.Sleep(time.Second)
				put()
				requireStats(1)

				if accessPath != "library" { // the library client knows only one monitor
					c.Monitors.Crash(c.Monitors.Leader())
					require.Equal(t, seen.Requests, c.RequestStats(framework.NodeAt(standby)).Requests, "the new leader should have the same count")
				}
			})
		})
	}
}

// The primary loses power together with a monitor, under an application that may write only its own map. Depending on
// the monitor, the leader is lost too, or the process that the proxy reports to.
func TestRequestStats_MatchRedisClientAfterPowerLoss(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for _, o := range []framework.Options{framework.TwoMachines(), {Nodes: 2, Monitors: 3}} {
		o.Secret = true
		for _, lost := range framework.BothMachines() {
			run(fmt.Sprintf("%d monitors without %s", o.Monitors, lost.Monitor), func(t *testing.T) {
				framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) { requirePauseShown(t, c, lost) })
			})
		}
	}
}

func requirePauseShown(t *testing.T, c *framework.Cluster, lost framework.Machine) {
	t.Helper()
	c.Network.SetLANLatency()
	if c.MapStatus().Primary != lost.Node {
		c.Admin.Switchover()
	}
	c.Admin.CreateMap("shop")
	login := c.Admin.LoginFile("shop", "shop")
	time.Sleep(framework.UserPropagationDelay)

	// The time for which a worker blocks is not a wait.
	p := c.Clients.StartProxy(login, "shop")
	app := p.Redis()
	require.Equal(t, "nil", app.Do("BLPOP", "jobs", "3"))
	require.Equal(t, lost.Node, c.AllMaps()["shop"].Primary)

	c.Machines.PowerOff(lost)
	start := time.Now()
	require.Equal(t, "OK", app.Do("SET", "k", "v"))
	pause := time.Since(start).Milliseconds()

	time.Sleep(6 * time.Second)
	v, ok := c.HTTP.WebUIStatus(framework.MonitorAt(lost.Other().Monitor))
	require.True(t, ok)
	require.InEpsilon(t, pause, v.LastHour.LongestMS(), 0.05)
	require.InEpsilon(t, pause, v.Changes[0].WaitMS, 0.05)
	require.Positive(t, v.Changes[0].DurationMS)
	c.Machines.Start(lost)
}

// Health checks and the web UI do not count as requests. A paginated read counts once, even at a standby that queries
// the primary.
func TestRequestStats_CountOnlyClientRequests(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		for _, key := range []string{"a", "a", "b", "c"} {
			require.Empty(t, c.HTTP.Put(framework.MonitorAddress, key, strings.Repeat("v", 1<<20)).Code())
		}
		before := c.RequestStats(framework.MonitorAddress).Requests
		for _, addr := range []string{framework.MonitorAddress, framework.NodeAt("app1"), framework.NodeAt("app2")} {
			for _, path := range []string{"/health", webui.PathData + "?map=default&key=a"} {
				require.Empty(t, c.HTTP.Send(http.MethodGet, addr+path, "").Code(), path)
			}
		}
		require.Equal(t, before, c.RequestStats(framework.MonitorAddress).Requests)
		_, standby := c.Roles()
		require.Empty(t, c.HTTP.Send(http.MethodGet, framework.NodeAt(standby)+"/v1/state", "").Code())
		require.Equal(t, before+1, c.RequestStats(framework.MonitorAddress).Requests)
	})
}

// The library retains its statistics while no monitor responds.
func TestRequestStats_ReportedAfterMonitorReturns(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		lib := c.Clients.Library()
		defer lib.Close()
		_, err := lib.Put(context.Background(), "k", nil)
		require.NoError(t, err)
		primary, _ := c.Roles()
		c.Monitors.CrashFirst()
		c.Nodes.Crash(primary)
		_, err = lib.Put(context.Background(), "k", nil)
		require.Error(t, err)
		c.Monitors.StartFirst()
		c.Nodes.Start(primary)
		c.WaitInSync(c.Nodes.Names()...)
		require.Equal(t, "1 request, 1 failed, longest 10,000 ms", c.RequestStats(framework.MonitorAddress).Text())
	})
}

// A request that would fail in any cluster says nothing about this cluster's health.
func TestRequestStats_ExcludeClientErrors(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.Options{Nodes: 2, Monitors: 1, Secret: true}, func(t *testing.T, c *framework.Cluster) {
		ctx := t.Context()
		c.Admin.CreateMap("orders")
		ann := c.Admin.AddUser(wire.UserRequest{Name: "ann", Permission: "write", Map: "orders"})
		lib, err := understudy.Open(understudy.Options{
			Monitors: c.Monitors.Addresses(), Dial: c.Net.Host("shop").Dial, User: "ann", Password: ann.Password, CAFile: c.CAFile(),
		})
		require.NoError(t, err)
		defer lib.Close()
		orders, err := lib.Map(ctx, "orders")
		require.NoError(t, err)
		requireNotCounted := func(what string, err error) {
			t.Helper()
			require.Error(t, err, what)
			require.Zero(t, c.RequestStats(framework.MonitorAddress).Failed, what)
		}
		_, err = lib.Get(ctx, "k")
		requireNotCounted("permission denied", err)
		_, err = orders.Put(ctx, "k", nil, understudy.IfPresent())
		requireNotCounted("failed precondition", err)
		expiredCtx, cancel := context.WithTimeout(ctx, -time.Second)
		defer cancel()
		_, err = orders.Put(expiredCtx, "k", nil)
		requireNotCounted("a deadline in the past", err)
		c.Admin.DeleteMap("orders")
		time.Sleep(time.Second)
		_, err = orders.Get(ctx, "k")
		requireNotCounted("a deleted map", err)
	})
}

// Applications, including the CLI, often exit right after a failed request.
func TestRequestStats_FlushedOnClose(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		c.Admin.MustSend(http.MethodPatch, "/v1/config", `{"min_replicas":2}`)
		_, standby := c.Roles()
		c.Nodes.Crash(standby)
		time.Sleep(time.Second)
		lib := c.Clients.Library()
		_, err := lib.Put(t.Context(), "k", nil)
		lib.Close()
		require.Error(t, err)
		require.EqualValues(t, 1, c.RequestStats(framework.MonitorAddress).Failed)
		c.Nodes.Start(standby)
	})
}
