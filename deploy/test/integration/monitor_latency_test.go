package integration

import (
	"context"
	"fmt"
	"net/http"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/diagnose"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

// monitorStalls records the time until which each monitor's event handling is stalled. It is safe for concurrent use.
type monitorStalls struct{ until sync.Map }

func (m *monitorStalls) wait(name string) {
	if until, ok := m.until.Load(name); ok {
		time.Sleep(time.Until(until.(time.Time)))
	}
}

// stallMonitor pauses a monitor's sockets and its failover rules for d, and returns when they resume.
func stallMonitor(c *cluster, name string, d time.Duration) {
	c.stalls.until.Store(name, time.Now().Add(d))
	c.freeze(name)
	time.Sleep(d)
	c.unfreeze(name)
}

// throttleMonitors makes the monitors alternate between stalling and running until stop is called.
func throttleMonitors(c *cluster, names []string, stalled, running time.Duration) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	for _, name := range names {
		wg.Go(func() {
			for ctx.Err() == nil {
				stallMonitor(c, name, stalled)
				time.Sleep(running)
			}
		})
	}
	stop = func() {
		cancel()
		wg.Wait()
	}
	c.t.Cleanup(stop)
	return stop
}

func withExpiry(expiry time.Duration) clusterOptions {
	return clusterOptions{nodes: 2, settings: func(s *protocol.Settings) { s.HeartbeatExpiry = protocol.Duration(expiry) }}
}

// With an expiry of 5 s, the probe timeout exceeds the interval between stalls.
func TestStallingMonitor_ReplacesOnlyFailedPrimary(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	for _, expiry := range testsize.Choose([]time.Duration{5 * time.Second}, []time.Duration{300 * time.Millisecond, 5 * time.Second}) {
		for name, fail := range map[string]func(*cluster, string){"crash": (*cluster).crash, "power loss": (*cluster).powerOff} {
			t.Run(fmt.Sprint(name, " with expiry ", expiry), func(t *testing.T) {
				withCluster(t, withExpiry(expiry), func(t *testing.T, c *cluster) {
					c.setLANLatency()
					before := c.mapStatus()
					_, standby := c.roles()
					throttleMonitors(c, c.monitorNames(), 250*time.Millisecond, 350*time.Millisecond)
					time.Sleep(3 * time.Second)
					c.eventually("the primary is unchanged", func() bool { return c.mapStatus().Epoch == before.Epoch })

					fail(c, before.Primary)
					failedAt := time.Now()
					c.waitInSync(standby)
					require.Less(t, time.Since(failedAt), 3*expiry+2*time.Second)
					require.Empty(t, c.put(address(standby), "a", "b"))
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
			o := withExpiry(5 * time.Second)
			o.secret = true
			withCluster(t, o, func(t *testing.T, c *cluster) {
				for _, name := range c.nodeNames() {
					c.crash(name)
					c.setLink(monitorName, name, memnet.Link{Delay: roundTrip / 2})
				}
				c.eventually("the map is not served", func() bool { return !c.mapStatus().Serving })
				for _, name := range c.nodeNames() {
					c.start(name)
				}
				awaitHealthy := func() {
					c.eventually("a failover is possible", func() bool {
						m := c.mapStatus()
						return m.Serving && m.Failover.Possible
					})
					c.mustPut("key", "value")
				}
				awaitHealthy()
				before := c.mapStatus()
				c.net.Reset(monitorName, before.Primary)
				time.Sleep(10 * time.Second)
				require.Equal(t, before.Epoch, c.mapStatus().Epoch, "a connection reset must not cause a failover")
				require.Empty(t, c.findings(diagnose.MonitorLinkSlow))
				require.Empty(t, c.http.send(http.MethodPost, address(before.Primary)+"/v1/switchover", "{}").code())
				awaitHealthy()

				primary, standby := c.roles()
				c.crash(primary)
				c.mustPut("during", "the failover")
				c.waitInSync(standby)
				c.start(primary)
				awaitHealthy()
				c.verify()
			})
		})
	}
}

// docs/deployment.md allows round trips of 50 ms between monitors, with an expiry of 15 round trips.
func TestDistantMonitors_ElectStableLeader(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	const roundTrip = 50 * time.Millisecond
	options := withExpiry(15 * roundTrip)
	options.monitors, options.secret = 3, true

	withCluster(t, options, func(t *testing.T, c *cluster) {
		former := c.leader()
		c.loadTarget = monitorAt(c.followers()[0])
		primary, standby := c.roles()
		c.setAllLinks(memnet.Link{Delay: roundTrip / 2})

		c.crashMonitor(former)
		c.crash(primary)
		c.mustPut("during", "the election")
		c.waitInSync(standby)

		leader := c.leader()
		c.startMonitor(former)
		c.waitReady(former)
		for range 50 {
			time.Sleep(100 * time.Millisecond)
			require.Equal(t, leader, c.leader())
		}
	})
}
