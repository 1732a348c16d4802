package integration

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"os"
	"reflect"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/pkg/daemon/eventlog"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memdisk"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

const (
	// runsVariable sets the number of seeds per randomized test; the default is two in the full suite. Setting it also
	// selects the full suite, runs each fault case in every topology, and runs each prediction in every variant.
	runsVariable = "UNDERSTUDY_CHAOS_RUNS"
	// fromVariable sets the first seed.
	fromVariable = "UNDERSTUDY_CHAOS_FROM"
)

// TestChaos injects all kinds of faults at random under load, and then checks that no acknowledged write was lost, no
// rejected write was applied, and the cluster has fully recovered. The faults are healed periodically, after which all
// requests must be fast again. Every third run has an asynchronous standby, which is subject to the same faults as
// other nodes.
func TestChaos(t *testing.T) {
	t.Parallel()
	forSeeds(t, 4, func(t *testing.T, seed uint64, o clusterOptions) {
		withCluster(t, o, func(t *testing.T, c *cluster) {
			injector := newChaos(c, seed)
			if seed%3 == 2 {
				injector.addAsyncStandby(asyncName, wanLink)
				injector.waitAsyncCaughtUp(asyncName)
			}
			injector.run()
			injector.holdLockDuringBurst()
		})
	})
}

// clusterLayouts returns the cluster layouts that the seeds cycle through: 2, 3, 5 and 9 nodes, with and without
// spares, and one or three monitors.
func clusterLayouts() []clusterOptions {
	return []clusterOptions{
		twoNodes(),
		threeNodes(),
		fiveNodes(),
		{nodes: 9},
		{nodes: 3, replicas: 2, monitors: 3},
		{nodes: 5, monitors: 3},
		{nodes: 9, replicas: 5, monitors: 3},
		{nodes: 5, replicas: 2},
	}
}

// forSeeds calls run for several seeds in parallel. By default it starts at seed first, so that different tests cover
// different layouts.
func forSeeds(t *testing.T, first int, run func(t *testing.T, seed uint64, o clusterOptions)) {
	all := clusterLayouts()
	from, runs := first, testsize.Choose(1, 2)
	if n, err := strconv.Atoi(os.Getenv(runsVariable)); err == nil {
		from, runs = 0, n
	}
	if n, err := strconv.Atoi(os.Getenv(fromVariable)); err == nil {
		from = n
	}
	for seed := uint64(from); seed < uint64(from+runs); seed++ {
		t.Run(fmt.Sprintf("seed-%d", seed), func(t *testing.T) {
			t.Parallel()
			o := all[seed%uint64(len(all))]
			o.copyOnWrite = seed%3 == 0
			o.settings = func(s *protocol.Settings) { s.ReplaceAfter = chaosReplaceAfter }
			o.monitor = shortReplaceDelay
			run(t, seed, o)
		})
	}
}

// chaosReplaceAfter is short enough that spares replace members frequently.
const chaosReplaceAfter = protocol.Duration(1500 * time.Millisecond)

// Each round injects faults for chaosRoundDuration and then heals them.
const (
	chaosRounds        = 2
	chaosRoundDuration = 4 * time.Second
)

// chaos is one run of random fault injection.
type chaos struct {
	*cluster
	rng *rand.Rand
	// victim is the only node that may lose its disk, and only once, because two disks could hold the only replicas.
	victim string
	// removeMonitors selects whether this run removes monitors or wipes their disks. Doing both could destroy the
	// quorum.
	removeMonitors    bool
	topology          string         // initial topology
	priorities        map[string]int // overrides, by node
	background        sync.WaitGroup // admin requests and self-healing faults
	delayedLinks      [][2]string    // links whose data may stay in flight for seconds
	pollers           *pollers
	observers         []*clusterObserver
	recoveries        int
	extraHosts        int                 // number of additional hosts allocated
	disksFull         bool                // all disks are full
	backup            *memdisk.Disk       // copy of the victim's disk
	abandonedTimeouts []protocol.Duration // request timeouts set by abandoned admin requests
}

func newChaos(c *cluster, seed uint64) *chaos {
	injector := &chaos{cluster: c, rng: rand.New(rand.NewPCG(seed, 1)), priorities: map[string]int{}}
	injector.victim, injector.removeMonitors = injector.randomNode(), injector.rng.IntN(2) == 0
	injector.topology = injector.http.cluster().Settings.Topology
	injector.opts.node = func(name string, o *appnode.Options) {
		o.Priority, o.Async = cmp.Or(injector.priorities[name], o.Priority), name == asyncName
		o.ScrubInterval = scrubInterval
	}
	return injector
}

func (c *chaos) run() {
	c.setLANLatency()
	c.loadInterval = 30 * time.Millisecond
	var loads []*load
	for i := range 3 {
		c.loadTarget = monitorAt(c.monitorNames()[i%len(c.monitors)])
		loads = append(loads, c.startLoad(fmt.Sprint(observedPrefix, i), 1))
	}
	counter := startCounterLoad(c.cluster)
	deadlines := startDeadlineLoad(c.cluster, c.seed, 2, 2*maxLateness) // A key may meet a failover and an outage.
	c.pollers = c.startPollers()
	c.observers = c.startObservers()
	for range chaosRounds {
		if c.victim != "" {
			c.backup = c.nodes[c.victim].mem.Copy()
		}
		for deadline := time.Now().Add(chaosRoundDuration); time.Now().Before(deadline); {
			c.injectFault()
			time.Sleep(time.Duration(c.rng.Int64N(int64(800 * time.Millisecond))))
		}
		c.healAll()
		if c.rng.IntN(2) == 0 {
			c.changeUnderReads()
		}
		c.checkRecovery()
		if loss := c.rng.IntN(8); loss < 2 {
			c.waitReplacementsKnown()
			[]func(){c.loseRegistry, c.restoreStaleRegistry}[loss]()
			c.rebuildFromPrimary()
			c.checkRecovery()
		}
	}
	for _, l := range loads {
		l.stop()
	}
	counter.stop()
	deadlines.stop()
	c.pollers.stop()
	c.background.Wait() // reads on an asynchronous standby are slow
	c.waitHealthy()
	if c.nodes[asyncName] != nil {
		c.waitAsyncCaughtUp(asyncName) // The web UI reports an asynchronous standby that lags far behind.
	}
	counter.check()
	deadlines.check()
	c.checkWebUIsHealthy()
	c.checkObservers()
	c.checkStatuses()
	c.checkHistory()
	c.verify()
	if c.nodes[asyncName] != nil {
		c.checkAsyncStandby()
	}
}

// checkAsyncStandby asserts that the asynchronous standby catches up with the primary and was never in sync.
func (c *chaos) checkAsyncStandby() {
	c.setAllLinks(memnet.Link{}) // Reading a large map over the slow link would time out.
	c.eventually("the asynchronous standby matches the primary", func() bool {
		want, err := c.http.replica(c.mapStatus().Primary)
		got, errAsync := c.http.replica(asyncName)
		return err == nil && errAsync == nil && reflect.DeepEqual(want, got)
	})
	for _, e := range c.history() {
		require.NotContains(c.t, eventlog.Describe(e).Message, "added "+asyncName)
	}
}

func (c *chaos) randomNode() string { return c.nodeNames()[c.rng.IntN(len(c.nodeNames()))] }

func (c *chaos) injectFault() {
	name := c.randomNode()
	running := c.nodes[name].running()
	switch c.rng.IntN(23) {
	case 0:
		if running {
			c.crash(name)
		}
	case 1:
		if running {
			c.powerLoss(name)
		}
	case 2, 3, 4:
		c.revive(name)
	case 5:
		if running {
			c.freeze(name)
		}
	case 6, 7:
		c.injectLinkFault()
	case 8:
		c.logs.logAction("all links are healed")
		c.net.HealAll()
		c.setLANLatency()
	case 9:
		c.injectMonitorFault()
	case 10:
		c.loseDisk()
	case 11:
		c.logs.logAction("all nodes are revived")
		for _, name := range c.nodeNames() {
			c.revive(name)
		}
	case 12, 13, 14:
		c.sendRandomAdminRequest()
	case 15:
		c.injectDiskFault(name)
	case 16:
		c.restart(name)
	case 17:
		c.changeMonitors()
	case 18, 19, 20:
		c.injectEnvironmentFault()
	case 21, 22: // no fault
	}
}

func (c *chaos) powerLoss(name string) { c.cluster.powerLoss(name, c.rng) }

func (c *chaos) injectLinkFault() {
	hosts := c.hosts()[:len(c.hosts())-1] // exclude the client host
	a, b := hosts[c.rng.IntN(len(hosts))], hosts[c.rng.IntN(len(hosts))]
	switch c.rng.IntN(5) {
	case 0:
		c.logs.logAction("cut both " + a + " and " + b)
		c.net.CutBoth(a, b)
	case 1:
		c.logs.logAction("cut " + a + " to " + b)
		c.net.Cut(a, b)
	case 2:
		c.logs.logAction("lossy " + a + " and " + b)
		c.delayedLinks = append(c.delayedLinks, [2]string{a, b})
		c.setLink(a, b, memnet.Link{Delay: time.Millisecond, Jitter: 50 * time.Millisecond, Loss: 0.3})
	case 3:
		c.logs.logAction("reset " + a + " and " + b)
		c.net.Reset(a, b)
	case 4:
		c.delayedLinks = append(c.delayedLinks, [2]string{a, b})
		c.logs.logAction("starved " + a + " to " + b)
		c.net.SetLink(a, b, memnet.Link{Rate: 4 << 10 << c.rng.IntN(8)})
	}
}

func (c *chaos) randomMonitor() string {
	names := c.monitorNames()
	return names[c.rng.IntN(len(names))]
}

func (c *chaos) injectMonitorFault() {
	name := c.randomMonitor()
	switch {
	case !c.monitors[name].running():
		c.logs.logAction(name + " starts")
		c.startMonitor(name)
	case c.opts.monitors > 1 && c.rng.IntN(3) == 0:
		c.freeze(name)
		time.Sleep(time.Duration(c.rng.Int64N(int64(time.Second))))
		c.unfreeze(name)
	case c.rng.IntN(2) == 0:
		stallMonitor(c.cluster, name, time.Duration(c.rng.Int64N(int64(time.Second))))
	default:
		c.crashMonitor(name)
	}
}

// loseDisk wipes the victim's disk.
func (c *chaos) loseDisk() {
	if name := c.crashVictim(); name != "" {
		c.logs.logAction(name + " loses its disk")
		c.wipe(name)
		c.victim = ""
	}
}

// crashVictim crashes the victim and returns its name if another replica is in sync while it is down, which guarantees
// that no acknowledged write exists only on the victim. Otherwise it returns "".
func (c *chaos) crashVictim() string {
	name := c.victim
	if name == "" || c.leader() == "" {
		return ""
	}
	if c.nodes[name].running() {
		c.crash(name)
	}
	time.Sleep(time.Second) // its request to shrink the in-sync set to itself may be in flight
	if m := c.mapStatus(); slices.ContainsFunc(m.InSync, func(other string) bool { return other != name }) {
		return name
	}
	return ""
}

// healAll heals all faults.
func (c *chaos) healAll() {
	c.logs.logAction("all faults are healed")
	c.net.HealAll()
	c.setLANLatency()
	for _, pair := range c.delayedLinks {
		c.net.Reset(pair[0], pair[1])
	}
	c.delayedLinks = nil
	c.net.SetResolver(memnet.ResolverResponds)
	failedLogs := slices.DeleteFunc(c.monitorNames(), func(name string) bool { return !c.logDisks[name].readOnly.Load() })
	c.freeDisks()
	c.repairDisks()
	c.disksFull = false
	c.background.Wait()
	for _, name := range c.monitorNames() {
		c.unfreeze(name)
		if !c.monitors[name].running() {
			c.startMonitor(name)
		}
	}
	for _, name := range c.nodeNames() {
		for _, operation := range append(diskOperations, allocateOperation) {
			c.nodes[name].disk.Heal(operation) // cancel faults that have not fired yet
		}
		c.revive(name)
	}
	c.readdMonitors()
	c.restartExited()
	c.waitReady(failedLogs...)
	if len(failedLogs) > 0 && len(c.monitors) > 1 {
		time.Sleep(11 * time.Second) // Raft backs off for about 10 s from a follower that could not append; see seed 1006.
	}
	c.removeClones()
	c.rejoin()
	c.checkNoLateAdminRequest()
}
