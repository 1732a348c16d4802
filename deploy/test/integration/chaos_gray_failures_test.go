package integration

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
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

// TestChaos_GrayFailures injects a sequence of faults that leave every process running, under load. The primary may
// change at most once per fault, and only if it could not serve its clients and another node could. Every second run
// uses a VIP.
func TestChaos_GrayFailures(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	forSeeds(t, 0, func(t *testing.T, seed uint64, _ clusterOptions) {
		injector := &healthChaos{rng: rand.New(rand.NewPCG(seed, 2)), syncs: map[string]*atomic.Int64{"app1": {}, "app2": {}, "app3": {}}}
		o := []clusterOptions{twoNodes(), threeNodes(), {nodes: 2, monitors: 3}}[seed%3]
		o.node = func(name string, o *appnode.Options) { o.Files = slowFS{o.Files, injector.syncs[name]} }
		withCluster(t, o, func(_ *testing.T, c *cluster) {
			injector.cluster, c.loadInterval = c, 100*time.Millisecond
			c.setLANLatency()
			if seed%2 == 1 {
				addVIP(c, new(lan)).holder()
				time.Sleep(conflictProbeDelay)
			}
			l := c.startLoad("load", 2)
			for range 4 {
				injector.impair()
			}
			l.stop()
			c.verify()
		})
	})
}

// healthChaos is one run of TestChaos_GrayFailures.
type healthChaos struct {
	*cluster
	rng   *rand.Rand
	syncs map[string]*atomic.Int64 // fsync latency per node
}

// impairment injects a temporary fault into nodes. It reports whether a primary among them may have been unable to
// serve.
type impairment func(injector *healthChaos, nodes []string, duration time.Duration) (severe bool)

var impairments = []impairment{
	(*healthChaos).filter, (*healthChaos).fill, (*healthChaos).slowDown, (*healthChaos).dropConnectionState, (*healthChaos).loseLargePackets, (*healthChaos).deleteDirectory,
	(*healthChaos).dropAtPort, (*healthChaos).hangMonitorDisk, (*healthChaos).failMonitorDisk, (*healthChaos).dropCarrier,
	(*healthChaos).stallMonitors,
}

func (h *healthChaos) randomDuration(d time.Duration) time.Duration {
	return time.Duration(h.rng.Int64N(int64(d)))
}

func (h *healthChaos) impair() {
	time.Sleep(h.randomDuration(time.Second))
	h.waitHealthy()
	epoch := h.mapStatus().Epoch
	primary, standby := h.roles()
	nodes := [][]string{{primary}, {primary}, {standby}, h.nodeNames()}[h.rng.IntN(4)]
	severe := impairments[h.rng.IntN(len(impairments))](h, nodes, h.randomDuration(8*time.Second))
	h.logs.logAction("the fault is over")
	time.Sleep(3 * time.Second) // reports of the fault are still in flight
	h.waitHealthy()
	if severe && len(nodes) == 1 && nodes[0] == primary {
		epoch++
	}
	require.LessOrEqual(h.t, h.mapStatus().Epoch, epoch, "unnecessary primary change")
}

// injectFor enables a fault on each node and disables it after lasts.
func (h *healthChaos) injectFor(what string, nodes []string, duration time.Duration, toggle func(name string, on bool)) {
	h.logs.logAction(fmt.Sprintf("%v: %s, for %s", nodes, what, duration))
	for _, name := range nodes {
		toggle(name, true)
	}
	time.Sleep(duration)
	for _, name := range nodes {
		toggle(name, false)
	}
}

// stallMonitors throttles all monitors, like an overcommitted host. This must not cause a failover.
func (h *healthChaos) stallMonitors(_ []string, duration time.Duration) bool {
	stop := h.throttle(h.monitorNames(), 210*time.Millisecond+h.randomDuration(2*time.Second), 100*time.Millisecond+h.randomDuration(time.Second))
	time.Sleep(duration)
	stop()
	return false
}

func (h *healthChaos) filter(nodes []string, duration time.Duration) bool {
	h.injectFor("no new connections", nodes, duration, h.net.Filter)
	return duration >= 3*time.Second // three probes
}

func (h *healthChaos) fill(nodes []string, duration time.Duration) bool {
	h.injectFor("full disk", nodes, duration, func(name string, on bool) {
		mem := h.nodes[name].mem
		mem.SetCapacity(0)
		if on {
			mem.SetCapacity(mem.Used())
		}
	})
	return true
}

func (h *healthChaos) slowDown(nodes []string, duration time.Duration) bool {
	latency := h.randomDuration(3 * time.Second)
	h.injectFor("a sync takes "+latency.String(), nodes, duration, func(name string, on bool) {
		h.syncs[name].Store(0)
		if on {
			h.syncs[name].Store(int64(latency))
		}
	})
	return latency >= time.Second // the first batch of a segment needs two fsyncs
}

func (h *healthChaos) dropConnectionState(nodes []string, _ time.Duration) bool {
	h.logs.logAction(fmt.Sprint(nodes, ": a firewall forgets the connections"))
	for _, name := range nodes {
		for _, other := range append(h.nodeNames(), h.monitorNames()...) {
			h.net.DropConnState(name, other)
		}
	}
	return false
}

func (h *healthChaos) loseLargePackets(nodes []string, duration time.Duration) bool {
	var large sync.WaitGroup
	defer large.Wait()
	h.injectFor("large packets to and from "+monitorName+" are lost", nodes, duration, func(name string, on bool) {
		if !on {
			h.setLANLatency()
			return
		}
		h.setLink(name, monitorName, memnet.Link{MTU: 1300})
		key := fmt.Sprint("large-", h.rng.Uint64())
		large.Go(func() { h.put(h.loadTarget, key, strings.Repeat("x", 3000)) })
	})
	return false
}

func (h *healthChaos) deleteDirectory(nodes []string, _ time.Duration) bool {
	if len(nodes) == 1 {
		h.renameDataDir(nodes[0])
		h.awaitExitAndRestart(nodes[0])
	}
	return true
}

func (h *healthChaos) dropAtPort(nodes []string, duration time.Duration) bool {
	h.injectFor("the port drops everything", nodes, duration, func(name string, on bool) {
		if on {
			h.net.ClosePorts(name)
		} else {
			h.net.OpenPorts(name)
		}
	})
	return duration >= 2*time.Second // from the first to the last of three probes
}

func (h *healthChaos) hangMonitorDisk(_ []string, duration time.Duration) bool {
	leader := h.leader()
	h.slowLogs(hungLatency, leader)
	time.Sleep(duration)
	h.slowLogs(0, leader)
	return false
}

func (h *healthChaos) failMonitorDisk(_ []string, duration time.Duration) bool {
	h.injectFor("the log is read-only", []string{h.leader()}, duration, func(name string, on bool) {
		h.logDisks[name].readOnly.Store(on)
	})
	return false
}

// dropCarrier drops the carrier on the VIP's interface, if the cluster has a VIP.
func (h *healthChaos) dropCarrier(nodes []string, duration time.Duration) bool {
	if h.lan == nil {
		return false
	}
	h.injectFor("no carrier", nodes, duration, func(name string, on bool) {
		vipCluster{h.cluster, h.lan}.setFault(name, map[bool]vipFault{true: noCarrier}[on])
	})
	return duration >= 2750*time.Millisecond // three seconds, minus the delay in reporting the recovery
}
