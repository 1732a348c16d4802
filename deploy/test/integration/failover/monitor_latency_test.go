package failover

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

// With an expiry of 5 s, the probe timeout exceeds the interval between stalls.
func TestStallingMonitor_ReplacesOnlyFailedPrimary(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	for _, expiry := range testsize.Choose(t, []time.Duration{5 * time.Second}, []time.Duration{300 * time.Millisecond, 5 * time.Second}) {
		for name, fail := range map[string]func(*framework.Cluster, string){
			"crash":      func(c *framework.Cluster, name string) { c.Nodes.Crash(name) },
			"power loss": func(c *framework.Cluster, name string) { c.Nodes.PowerOff(name) },
		} {
			t.Run(fmt.Sprint(name, " with expiry ", expiry), func(t *testing.T) {
				framework.WithCluster(t, framework.WithExpiry(expiry), func(t *testing.T, c *framework.Cluster) {
					c.Network.SetLANLatency()
					before := c.MapStatus()
					_, standby := c.Roles()
					c.Monitors.Throttle(c.Monitors.Names(), 250*time.Millisecond, 350*time.Millisecond)
					time.Sleep(3 * time.Second)
					c.Eventually("the primary is unchanged", func() bool { return c.MapStatus().Epoch == before.Epoch })

					fail(c, before.Primary)
					failedAt := time.Now()
					c.WaitInSync(standby)
					require.Less(t, time.Since(failedAt), 3*expiry+2*time.Second)
					require.Empty(t, c.Clients.Put(framework.NodeAt(standby), "a", "b"))
				})
			})
		}
	}
}

// Any request between the monitor and a node may need a new TLS connection, which takes four round trips.
func TestDistantMonitor_TimeoutsFollowExpiry(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for _, roundTrip := range []time.Duration{280 * time.Millisecond, 400 * time.Millisecond} {
		t.Run(roundTrip.String(), func(t *testing.T) {
			o := framework.WithExpiry(5 * time.Second)
			o.Secret = true
			framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
				for _, name := range c.Nodes.Names() {
					c.Nodes.Crash(name)
					c.Network.SetLink(framework.MonitorName, name, memnet.Link{Delay: roundTrip / 2})
				}
				c.Eventually("the map is not served", func() bool { return !c.MapStatus().Serving })
				for _, name := range c.Nodes.Names() {
					c.Nodes.Start(name)
				}
				awaitHealthy := func() {
					c.Eventually("a failover is possible", func() bool {
						m := c.MapStatus()
						return m.Serving && m.Failover.Possible
					})
					c.Clients.MustPut("key", "value")
				}
				awaitHealthy()
				before := c.MapStatus()
				c.Net.Reset(framework.MonitorName, before.Primary)
				time.Sleep(10 * time.Second)
				require.Equal(t, before.Epoch, c.MapStatus().Epoch, "a connection reset must not cause a failover")
				require.Empty(t, c.Findings(diagnose.MonitorLinkSlow))
				require.Empty(t, c.HTTP.Send(http.MethodPost, framework.NodeAt(before.Primary)+"/v1/switchover", "{}").Code())
				awaitHealthy()

				primary, standby := c.Roles()
				c.Nodes.Crash(primary)
				c.Clients.MustPut("during", "the failover")
				c.WaitInSync(standby)
				c.Nodes.Start(primary)
				awaitHealthy()
				c.Verify()
			})
		})
	}
}

// docs/installation.md allows round trips of 50 ms between monitors, with an expiry of 15 round trips.
func TestDistantMonitors_ElectStableLeader(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	const roundTrip = 50 * time.Millisecond
	options := framework.WithExpiry(15 * roundTrip)
	options.Monitors, options.Secret = 3, true

	framework.WithCluster(t, options, func(t *testing.T, c *framework.Cluster) {
		former := c.Monitors.Leader()
		c.LoadTarget = framework.MonitorAt(c.Monitors.Followers()[0])
		primary, standby := c.Roles()
		c.Network.SetAllLinks(memnet.Link{Delay: roundTrip / 2})

		c.Monitors.Crash(former)
		c.Nodes.Crash(primary)
		c.Clients.MustPut("during", "the election")
		c.WaitInSync(standby)

		leader := c.Monitors.Leader()
		c.Monitors.Start(former)
		c.Monitors.WaitReady(former)
		for range 50 {
			time.Sleep(100 * time.Millisecond)
			require.Equal(t, leader, c.Monitors.Leader())
		}
	})
}
