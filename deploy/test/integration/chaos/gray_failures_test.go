package chaos

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

// TestChaos_GrayFailures injects a sequence of faults that leave every process running, under load. The primary may
// change at most once per fault, and only if it could not serve its clients and another node could.
func TestChaos_GrayFailures(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.ForSeeds(t, 0, func(t *testing.T, seed uint64, _ framework.Options) {
		injector := &grayChaos{rng: rand.New(rand.NewPCG(seed, 2)), syncs: map[string]*atomic.Int64{"app1": {}, "app2": {}, "app3": {}}}
		o := []framework.Options{framework.TwoNodes(), framework.ThreeNodes(), {Nodes: 2, Monitors: 3}}[seed%3]
		o.Node = func(name string, o *appnode.Options) {
			o.Files = framework.SlowFS{FS: o.Files, Wait: injector.syncs[name]}
		}
		framework.WithCluster(t, o, func(_ *testing.T, c *framework.Cluster) {
			injector.Cluster, c.LoadInterval = c, 100*time.Millisecond
			c.Network.SetLANLatency()
			l := c.Clients.StartLoad("load", 2)
			for range 4 {
				injector.impair()
			}
			l.Stop()
			c.Verify()
		})
	})
}

// grayChaos is one run of TestChaos_GrayFailures.
type grayChaos struct {
	*framework.Cluster
	rng   *rand.Rand
	syncs map[string]*atomic.Int64 // fsync latency per node
}

// impairment injects a temporary fault into nodes. It reports whether a primary among them may have been unable to
// serve.
type impairment func(injector *grayChaos, nodes []string, duration time.Duration) (severe bool)

var impairments = []impairment{
	(*grayChaos).blockNewConnections, (*grayChaos).fillDisk, (*grayChaos).slowDisk, (*grayChaos).dropConnectionState,
	(*grayChaos).loseLargePackets, (*grayChaos).deleteDirectory,
	(*grayChaos).blockPort, (*grayChaos).hangMonitorDisk, (*grayChaos).failMonitorDisk,
	(*grayChaos).stallMonitors,
}

func (c *grayChaos) randomDuration(d time.Duration) time.Duration {
	return time.Duration(c.rng.Int64N(int64(d)))
}

func (c *grayChaos) impair() {
	time.Sleep(c.randomDuration(time.Second))
	c.WaitHealthy()
	epoch := c.MapStatus().Epoch
	primary, standby := c.Roles()
	nodes := [][]string{{primary}, {primary}, {standby}, c.Nodes.Names()}[c.rng.IntN(4)]
	severe := impairments[c.rng.IntN(len(impairments))](c, nodes, c.randomDuration(8*time.Second))
	c.Logs.LogAction("the fault is over")
	time.Sleep(3 * time.Second) // reports of the fault are still in flight
	c.WaitHealthy()
	if severe && len(nodes) == 1 && nodes[0] == primary {
		epoch++
	}
	require.LessOrEqual(c.T, c.MapStatus().Epoch, epoch, "unnecessary primary change")
}

// injectFor enables a fault on each node and disables it after duration.
func (c *grayChaos) injectFor(what string, nodes []string, duration time.Duration, toggle func(name string, on bool)) {
	c.Logs.LogAction(fmt.Sprintf("%v: %s, for %s", nodes, what, duration))
	for _, name := range nodes {
		toggle(name, true)
	}
	time.Sleep(duration)
	for _, name := range nodes {
		toggle(name, false)
	}
}

// stallMonitors throttles all monitors, like an overcommitted host. This must not cause a failover.
func (c *grayChaos) stallMonitors(_ []string, duration time.Duration) bool {
	stop := c.Monitors.Throttle(c.Monitors.Names(), 210*time.Millisecond+c.randomDuration(2*time.Second), 100*time.Millisecond+c.randomDuration(time.Second))
	time.Sleep(duration)
	stop()
	return false
}

func (c *grayChaos) blockNewConnections(nodes []string, duration time.Duration) bool {
	c.injectFor("no new connections", nodes, duration, c.Net.Filter)
	return duration >= 3*time.Second // three probes
}

func (c *grayChaos) fillDisk(nodes []string, duration time.Duration) bool {
	c.injectFor("full disk", nodes, duration, func(name string, on bool) {
		mem := c.Nodes.ByName[name].Mem
		mem.SetCapacity(0)
		if on {
			mem.SetCapacity(mem.Used())
		}
	})
	return true
}

func (c *grayChaos) slowDisk(nodes []string, duration time.Duration) bool {
	latency := c.randomDuration(3 * time.Second)
	c.injectFor("a sync takes "+latency.String(), nodes, duration, func(name string, on bool) {
		c.syncs[name].Store(0)
		if on {
			c.syncs[name].Store(int64(latency))
		}
	})
	return latency >= time.Second // the first batch of a segment needs two fsyncs
}

func (c *grayChaos) dropConnectionState(nodes []string, _ time.Duration) bool {
	c.Logs.LogAction(fmt.Sprint(nodes, ": a firewall forgets the connections"))
	for _, name := range nodes {
		for _, other := range append(c.Nodes.Names(), c.Monitors.Names()...) {
			c.Net.DropConnState(name, other)
		}
	}
	return false
}

func (c *grayChaos) loseLargePackets(nodes []string, duration time.Duration) bool {
	var wg sync.WaitGroup
	defer wg.Wait()
	c.injectFor("large packets to and from "+framework.MonitorName+" are lost", nodes, duration, func(name string, on bool) {
		if !on {
			c.Network.SetLANLatency()
			return
		}
		c.Network.SetLink(name, framework.MonitorName, memnet.Link{MTU: 1300})
		key := fmt.Sprint("large-", c.rng.Uint64())
		wg.Go(func() { c.Clients.Put(c.LoadTarget, key, strings.Repeat("x", 3000)) })
	})
	return false
}

func (c *grayChaos) deleteDirectory(nodes []string, _ time.Duration) bool {
	if len(nodes) == 1 {
		c.Disks.RenameDataDir(nodes[0])
		c.Nodes.AwaitExitAndRestart(nodes[0])
	}
	return true
}

func (c *grayChaos) blockPort(nodes []string, duration time.Duration) bool {
	c.injectFor("the port drops everything", nodes, duration, func(name string, on bool) {
		if on {
			c.Net.ClosePorts(name)
		} else {
			c.Net.OpenPorts(name)
		}
	})
	return duration >= 2*time.Second // from the first to the last of three probes
}

func (c *grayChaos) hangMonitorDisk(_ []string, duration time.Duration) bool {
	leader := c.Monitors.Leader()
	c.Disks.SlowLogs(framework.HungLatency, leader)
	time.Sleep(duration)
	c.Disks.SlowLogs(0, leader)
	return false
}

func (c *grayChaos) failMonitorDisk(_ []string, duration time.Duration) bool {
	c.injectFor("the log is read-only", []string{c.Monitors.Leader()}, duration, func(name string, on bool) {
		c.LogDisks[name].ReadOnly.Store(on)
	})
	return false
}
