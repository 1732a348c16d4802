package failover

import (
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// checkMonotonicEpochs polls every node and checks that its epoch never decreases, and that its configuration version
// never decreases within an incarnation. The returned function stops polling and returns the number of samples.
func checkMonotonicEpochs(c *framework.Cluster) (end func() int) {
	var wg sync.WaitGroup
	var stop atomic.Bool
	var samples atomic.Int64
	for _, name := range c.Nodes.Names() {
		wg.Go(func() {
			var last wire.Heartbeat
			for ; !stop.Load(); time.Sleep(framework.ScaledInterval(c.T, 5*time.Millisecond)) {
				hb, err := c.HTTP.Heartbeat(name)
				if err != nil || len(hb.Maps) == 0 {
					continue
				}
				samples.Add(1)
				if hb.UUID == last.UUID {
					previous, now := last.Maps[0], hb.Maps[0]
					if now.Epoch < previous.Epoch || (hb.Incarnation == last.Incarnation && now.Version < previous.Version) {
						c.T.Errorf("%s regressed from epoch %d, version %d to epoch %d, version %d", name, previous.Epoch,
							previous.Version, now.Epoch, now.Version)
						return
					}
				}
				last = hb
			}
		})
	}
	return func() int {
		stop.Store(true)
		wg.Wait()
		return int(samples.Load())
	}
}

// A former leader's heartbeat responses, which carry an outdated map configuration, arrive after a new leader has
// changed the primary. No node may roll back.
func TestLeader_DelayedResponsesCauseNoRollback(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for _, delay := range []time.Duration{100, 300, 600, 900} {
		run((delay * time.Millisecond).String(), func(t *testing.T) {
			framework.WithCluster(t, framework.ThreeMonitors(), func(t *testing.T, c *framework.Cluster) {
				c.Network.SetLANLatency()
				former := c.Monitors.Leader()
				c.LoadTarget = framework.MonitorAt(c.Monitors.Followers()[0])
				primary, _ := c.Roles()
				l := c.Clients.StartLoad("load", 2)
				stopChecking := checkMonotonicEpochs(c)
				for _, name := range c.Nodes.Names() {
					c.Net.SetLink(former, name, memnet.Link{Delay: delay * time.Millisecond})
				}
				time.Sleep(2 * time.Second)
				for _, other := range c.Monitors.Names() {
					if other != former {
						c.Net.CutBoth(former, other)
					}
				}
				c.Nodes.Crash(primary)
				c.Eventually("a new leader promotes a new primary", func() bool {
					m := c.HTTP.ClusterAt(c.LoadTarget).Maps
					return len(m) == 1 && m[0].Epoch == 2 && m[0].Serving
				})
				time.Sleep(2 * time.Second)
				require.Equal(t, protocol.Epoch(1), c.HTTP.ClusterAt(framework.MonitorAt(former)).Maps[0].Epoch, "the former leader should be unaware of the failover")
				c.Nodes.Start(primary)
				time.Sleep(2 * time.Second)
				c.Net.HealAll()
				c.Network.SetLANLatency()
				c.WaitInSync(c.Nodes.Names()...)
				l.Stop()
				require.Greater(t, stopChecking(), 100)
				c.Verify()
				require.EqualValues(t, 2, c.MapStatus().Epoch)
			})
		})
	}
}
