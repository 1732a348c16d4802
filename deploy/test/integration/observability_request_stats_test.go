package integration

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/requeststats"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
	"understudy.example/pkg/webui"
)

// requestStats waits for all reports to arrive and returns the request statistics from a process's web UI.
func requestStats(c *cluster, addr string) requeststats.Count {
	c.t.Helper()
	time.Sleep(4 * time.Second)
	v, ok := c.http.webUIStatus(addr)
	require.True(c.t, ok)
	require.NotNil(c.t, v.LastHour)
	return v.LastHour.Count
}

// The web UI's statistics match what the client measured, whichever route it used, and survive the loss of the primary.
func TestRequestStats_MatchClientMeasurements(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	run := sampledRunner(t)
	for _, accessPath := range []string{"library", "leader", "follower", "standby"} {
		run(accessPath, func(t *testing.T) {
			withCluster(t, clusterOptions{nodes: 2, monitors: 3}, func(t *testing.T, c *cluster) {
				primary, standby := c.roles()
				lib := c.library()
				defer lib.Close()
				addr := map[string]string{"leader": monitorAt(c.leader()), "follower": monitorAt(c.followers()[0]), "standby": address(standby)}[accessPath]
				seen := requestStats(c, address(standby))
				put := func() {
					start := time.Now()
					var err error
					if accessPath == "library" {
						_, err = lib.Put(context.Background(), "k", []byte("v"))
					} else if resp := c.http.put(addr, "k", "v"); resp.code() != "" {
						err = resp.failure()
					}
					seen.Requests, seen.LongestUS = seen.Requests+1, max(seen.LongestUS, requeststats.Microseconds(time.Since(start)))
					if err != nil {
						seen.Failed++
					}
				}
				requireStats := func(failed int) {
					t.Helper()
					shown := requestStats(c, monitorAddress)
					require.EqualValues(t, failed, seen.Failed)
					require.Equal(t, [2]uint64{seen.Requests, seen.Failed}, [2]uint64{shown.Requests, shown.Failed})
					require.InDelta(t, seen.LongestUS, shown.LongestUS, 10e3, "latencies should differ only by the network delay")
				}
				for range 20 {
					put()
				}
				requireStats(0)

				c.powerOff(primary)
				put()
				require.Greater(t, seen.LongestUS, uint32(200e3))
				requireStats(0)

				c.start(primary)
				c.waitInSync(c.nodeNames()...)
				c.mustAdmin(http.MethodPatch, "/v1/config", `{"min_replicas":2}`)
				c.crash(primary)
				time.Sleep(time.Second)
				put()
				requireStats(1)

				if accessPath != "library" { // the library client knows only one monitor
					c.crashMonitor(c.leader())
					require.Equal(t, seen.Requests, requestStats(c, address(standby)).Requests, "the new leader should have the same count")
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
	run := sampledRunner(t)
	for _, o := range []clusterOptions{twoMachines(), {nodes: 2, monitors: 3}} {
		o.secret = true
		for _, lost := range bothMachines() {
			run(fmt.Sprintf("%d monitors without %s", o.monitors, lost.monitor), func(t *testing.T) {
				withCluster(t, o, func(t *testing.T, c *cluster) { requirePauseShown(t, c, lost) })
			})
		}
	}
}

func requirePauseShown(t *testing.T, c *cluster, lost sharedMachine) {
	t.Helper()
	c.setLANLatency()
	if c.mapStatus().Primary != lost.node {
		c.switchover()
	}
	c.createMap("shop")
	login := c.loginFile("shop", "shop")
	time.Sleep(userPropagationDelay)

	// The time for which a worker blocks is not a wait.
	p := c.startProxy(login, "shop")
	app := p.redis()
	require.Equal(t, "nil", app.do("BLPOP", "jobs", "3"))
	require.Equal(t, lost.node, c.allMaps()["shop"].Primary)

	c.powerOffMachine(lost)
	start := time.Now()
	require.Equal(t, "OK", app.do("SET", "k", "v"))
	pause := time.Since(start).Milliseconds()

	time.Sleep(6 * time.Second)
	v, ok := c.http.webUIStatus(monitorAt(lost.other().monitor))
	require.True(t, ok)
	require.InEpsilon(t, pause, v.LastHour.LongestMS(), 0.05)
	require.InEpsilon(t, pause, v.Changes[0].WaitMS, 0.05)
	require.Positive(t, v.Changes[0].DurationMS)
	c.startMachine(lost)
}

// Health checks and the web UI do not count as requests. A paginated read counts once, even at a standby that queries
// the primary.
func TestRequestStats_CountOnlyClientRequests(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		for _, key := range []string{"a", "a", "b", "c"} {
			require.Empty(t, c.http.put(monitorAddress, key, strings.Repeat("v", 1<<20)).code())
		}
		before := requestStats(c, monitorAddress).Requests
		for _, addr := range []string{monitorAddress, address("app1"), address("app2")} {
			for _, path := range []string{"/health", webui.PathData + "?map=default&key=a"} {
				require.Empty(t, c.http.send(http.MethodGet, addr+path, "").code(), path)
			}
		}
		require.Equal(t, before, requestStats(c, monitorAddress).Requests)
		_, standby := c.roles()
		require.Empty(t, c.http.send(http.MethodGet, address(standby)+"/v1/state", "").code())
		require.Equal(t, before+1, requestStats(c, monitorAddress).Requests)
	})
}

// The library retains its statistics while no monitor responds.
func TestRequestStats_ReportedAfterMonitorReturns(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		lib := c.library()
		defer lib.Close()
		_, err := lib.Put(context.Background(), "k", nil)
		require.NoError(t, err)
		primary, _ := c.roles()
		c.crashFirstMonitor()
		c.crash(primary)
		_, err = lib.Put(context.Background(), "k", nil)
		require.Error(t, err)
		c.startFirstMonitor()
		c.start(primary)
		c.waitInSync(c.nodeNames()...)
		require.Equal(t, "1 request, 1 failed, longest 10,000 ms", requestStats(c, monitorAddress).Text())
	})
}

// A request that would fail in any cluster says nothing about this cluster's health.
func TestRequestStats_ExcludeClientErrors(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withCluster(t, clusterOptions{nodes: 2, monitors: 1, secret: true}, func(t *testing.T, c *cluster) {
		ctx := t.Context()
		c.createMap("orders")
		ann := c.addUser(wire.UserRequest{Name: "ann", Permission: "write", Map: "orders"})
		lib, err := understudy.Open(understudy.Options{
			Monitors: c.monitorAddresses(), Dial: c.net.Host("shop").Dial, User: "ann", Password: ann.password, CAFile: c.caFile(),
		})
		require.NoError(t, err)
		defer lib.Close()
		orders, err := lib.Map(ctx, "orders")
		require.NoError(t, err)
		requireNotCounted := func(what string, err error) {
			t.Helper()
			require.Error(t, err, what)
			require.Zero(t, requestStats(c, monitorAddress).Failed, what)
			view, _ := c.http.webUIStatus(monitorAddress)
			for _, line := range view.LastHour.Reports {
				require.Contains(t, line, ": 0 failed", what)
			}
		}
		_, err = lib.Get(ctx, "k")
		requireNotCounted("permission denied", err)
		_, err = orders.Put(ctx, "k", nil, understudy.IfPresent())
		requireNotCounted("failed precondition", err)
		expiredCtx, cancel := context.WithTimeout(ctx, -time.Second)
		defer cancel()
		_, err = orders.Put(expiredCtx, "k", nil)
		requireNotCounted("a deadline in the past", err)
		c.deleteMap("orders")
		time.Sleep(time.Second)
		_, err = orders.Get(ctx, "k")
		requireNotCounted("a deleted map", err)
	})
}

// Applications, including the CLI, often exit right after a failed request.
func TestRequestStats_FlushedOnClose(t *testing.T) {
	t.Parallel()
	withCluster(t, twoNodes(), func(t *testing.T, c *cluster) {
		c.mustAdmin(http.MethodPatch, "/v1/config", `{"min_replicas":2}`)
		_, standby := c.roles()
		c.crash(standby)
		time.Sleep(time.Second)
		lib := c.library()
		_, err := lib.Put(t.Context(), "k", nil)
		lib.Close()
		require.Error(t, err)
		require.EqualValues(t, 1, requestStats(c, monitorAddress).Failed)
		c.start(standby)
	})
}
