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
		x := &healthChaos{rng: rand.New(rand.NewPCG(seed, 2)), syncs: map[string]*atomic.Int64{"app1": {}, "app2": {}, "app3": {}}}
		o := []clusterOptions{twoNodes(), threeNodes(), {nodes: 2, monitors: 3}}[seed%3]
		o.node = func(name string, o *appnode.Options) { o.Files = slowFS{o.Files, x.syncs[name]} }
		withCluster(t, o, func(_ *testing.T, c *cluster) {
			x.cluster, c.pace = c, 100*time.Millisecond
			c.lanLinks()
			if seed%2 == 1 {
				addVIP(c, new(lan)).holder()
				time.Sleep(conflictProbeDelay)
			}
			l := c.startLoad("load", 2)
			for range 4 {
				x.impair()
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
type impairment func(x *healthChaos, nodes []string, lasts time.Duration) (severe bool)

var impairments = []impairment{
	(*healthChaos).filter, (*healthChaos).fill, (*healthChaos).slowDown, (*healthChaos).forget, (*healthChaos).loseLargePackets, (*healthChaos).deleteDirectory,
	(*healthChaos).dropAtPort, (*healthChaos).hangMonitorDisk, (*healthChaos).failMonitorDisk, (*healthChaos).pullCable,
	(*healthChaos).stallMonitors,
}

func (h *healthChaos) upTo(d time.Duration) time.Duration {
	return time.Duration(h.rng.Int64N(int64(d)))
}

func (h *healthChaos) impair() {
	time.Sleep(h.upTo(time.Second))
	h.waitHealthy()
	epoch := h.mapStatus().Epoch
	primary, standby := h.roles()
	nodes := [][]string{{primary}, {primary}, {standby}, h.names()}[h.rng.IntN(4)]
	severe := impairments[h.rng.IntN(len(impairments))](h, nodes, h.upTo(8*time.Second))
	h.logs.note("the fault is over")
	time.Sleep(3 * time.Second) // reports of the fault are still in flight
	h.waitHealthy()
	if severe && len(nodes) == 1 && nodes[0] == primary {
		epoch++
	}
	require.LessOrEqual(h.t, h.mapStatus().Epoch, epoch, "unnecessary primary change")
}

// during enables a fault on each node and disables it after lasts.
func (h *healthChaos) during(what string, nodes []string, lasts time.Duration, turn func(name string, on bool)) {
	h.logs.note(fmt.Sprintf("%v: %s, for %s", nodes, what, lasts))
	for _, name := range nodes {
		turn(name, true)
	}
	time.Sleep(lasts)
	for _, name := range nodes {
		turn(name, false)
	}
}

// stallMonitors throttles all monitors, like an overcommitted host. This must not cause a failover.
func (h *healthChaos) stallMonitors(_ []string, lasts time.Duration) bool {
	stop := h.throttle(h.monitorNames(), 210*time.Millisecond+h.upTo(2*time.Second), 100*time.Millisecond+h.upTo(time.Second))
	time.Sleep(lasts)
	stop()
	return false
}

func (h *healthChaos) filter(nodes []string, lasts time.Duration) bool {
	h.during("no new connections", nodes, lasts, h.net.Filter)
	return lasts >= 3*time.Second // three probes
}

func (h *healthChaos) fill(nodes []string, lasts time.Duration) bool {
	h.during("full disk", nodes, lasts, func(name string, on bool) {
		mem := h.nodes[name].mem
		mem.SetCapacity(0)
		if on {
			mem.SetCapacity(mem.Used())
		}
	})
	return true
}

func (h *healthChaos) slowDown(nodes []string, lasts time.Duration) bool {
	each := h.upTo(3 * time.Second)
	h.during("a sync takes "+each.String(), nodes, lasts, func(name string, on bool) {
		h.syncs[name].Store(0)
		if on {
			h.syncs[name].Store(int64(each))
		}
	})
	return each >= time.Second // the first batch of a segment needs two fsyncs
}

func (h *healthChaos) forget(nodes []string, _ time.Duration) bool {
	h.logs.note(fmt.Sprint(nodes, ": a firewall forgets the connections"))
	for _, name := range nodes {
		for _, other := range append(h.names(), h.monitorNames()...) {
			h.net.Forget(name, other)
		}
	}
	return false
}

func (h *healthChaos) loseLargePackets(nodes []string, lasts time.Duration) bool {
	var large sync.WaitGroup
	defer large.Wait()
	h.during("large packets to and from "+monitorName+" are lost", nodes, lasts, func(name string, on bool) {
		if !on {
			h.lanLinks()
			return
		}
		h.link(name, monitorName, memnet.Link{MTU: 1300})
		key := fmt.Sprint("large-", h.rng.Uint64())
		large.Go(func() { h.put(h.via, key, strings.Repeat("x", 3000)) })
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

func (h *healthChaos) dropAtPort(nodes []string, lasts time.Duration) bool {
	h.during("the port drops everything", nodes, lasts, func(name string, on bool) {
		if on {
			h.net.ClosePorts(name)
		} else {
			h.net.OpenPorts(name)
		}
	})
	return lasts >= 2*time.Second // from the first to the last of three probes
}

func (h *healthChaos) hangMonitorDisk(_ []string, lasts time.Duration) bool {
	leader := h.leader()
	h.slowLogs(hung, leader)
	time.Sleep(lasts)
	h.slowLogs(0, leader)
	return false
}

func (h *healthChaos) failMonitorDisk(_ []string, lasts time.Duration) bool {
	h.during("the log is read-only", []string{h.leader()}, lasts, func(name string, on bool) {
		h.logDisks[name].readOnly.Store(on)
	})
	return false
}

// pullCable drops the carrier on the VIP's interface, if the cluster has a VIP.
func (h *healthChaos) pullCable(nodes []string, lasts time.Duration) bool {
	if h.lan == nil {
		return false
	}
	h.during("no carrier", nodes, lasts, func(name string, on bool) {
		vipCluster{h.cluster, h.lan}.setFault(name, map[bool]addressFault{true: noCarrier}[on])
	})
	return lasts >= 2750*time.Millisecond // three seconds, minus the delay in reporting the recovery
}
