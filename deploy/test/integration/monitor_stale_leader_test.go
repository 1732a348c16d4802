package integration

import (
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// checkMonotonicEpochs polls every node and checks that its epoch never decreases, and that its configuration version
// never decreases within an incarnation. The returned function stops polling and returns the number of samples.
func checkMonotonicEpochs(c *cluster) (end func() int) {
	var wg sync.WaitGroup
	var stop atomic.Bool
	var samples atomic.Int64
	for _, name := range c.nodeNames() {
		wg.Go(func() {
			var last wire.Heartbeat
			for ; !stop.Load(); time.Sleep(scaledInterval(5 * time.Millisecond)) {
				hb, err := c.http.heartbeat(name)
				if err != nil || len(hb.Maps) == 0 {
					continue
				}
				samples.Add(1)
				if hb.UUID == last.UUID {
					previous, now := last.Maps[0], hb.Maps[0]
					if now.Epoch < previous.Epoch || (hb.Incarnation == last.Incarnation && now.Version < previous.Version) {
						c.t.Errorf("%s regressed from epoch %d, version %d to epoch %d, version %d", name, previous.Epoch,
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
	run := sampledRunner(t)
	for _, delay := range []time.Duration{100, 300, 600, 900} {
		run((delay * time.Millisecond).String(), func(t *testing.T) {
			withCluster(t, threeMonitors(), func(t *testing.T, c *cluster) {
				c.setLANLatency()
				former := c.leader()
				c.loadTarget = monitorAt(c.followers()[0])
				primary, _ := c.roles()
				l := c.startLoad("load", 2)
				stopChecking := checkMonotonicEpochs(c)
				for _, name := range c.nodeNames() {
					c.net.SetLink(former, name, memnet.Link{Delay: delay * time.Millisecond})
				}
				time.Sleep(2 * time.Second)
				for _, other := range c.monitorNames() {
					if other != former {
						c.net.CutBoth(former, other)
					}
				}
				c.crash(primary)
				c.eventually("a new leader promotes a new primary", func() bool {
					m := c.http.clusterAt(c.loadTarget).Maps
					return len(m) == 1 && m[0].Epoch == 2 && m[0].Serving
				})
				time.Sleep(2 * time.Second)
				require.Equal(t, protocol.Epoch(1), c.http.clusterAt(monitorAt(former)).Maps[0].Epoch, "the former leader should be unaware of the failover")
				c.start(primary)
				time.Sleep(2 * time.Second)
				c.net.HealAll()
				c.setLANLatency()
				c.waitInSync(c.nodeNames()...)
				l.stop()
				require.Greater(t, stopChecking(), 100)
				c.verify()
				require.EqualValues(t, 2, c.mapStatus().Epoch)
			})
		})
	}
}
