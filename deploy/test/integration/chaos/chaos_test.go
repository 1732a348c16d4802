package chaos

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"reflect"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/status/eventlog"
	"understudy.example/pkg/testkit/memdisk"
	"understudy.example/pkg/testkit/memnet"
)

// TestChaos injects all kinds of faults at random under load, and then checks that no acknowledged write was lost, no
// rejected write was applied, and the cluster has fully recovered. The faults are healed periodically, after which all
// requests must be fast again. Every third run has an asynchronous standby, which is subject to the same faults as
// other nodes.
func TestChaos(t *testing.T) {
	t.Parallel()
	framework.ForSeeds(t, 4, func(t *testing.T, seed uint64, o framework.Options) {
		framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
			injector := newChaos(c, seed)
			if seed%3 == 2 {
				injector.Nodes.AddAsyncStandby(framework.AsyncName, framework.WANLink)
				injector.WaitAsyncCaughtUp(framework.AsyncName)
			}
			injector.run()
			injector.holdLockDuringBurst()
		})
	})
}

// Each round injects faults for chaosRoundDuration and then heals them.
const (
	chaosRounds        = 2
	chaosRoundDuration = 4 * time.Second
)

// chaos is one run of random fault injection.
type chaos struct {
	*framework.Cluster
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

func newChaos(c *framework.Cluster, seed uint64) *chaos {
	injector := &chaos{Cluster: c, rng: rand.New(rand.NewPCG(seed, 1)), priorities: map[string]int{}}
	injector.victim, injector.removeMonitors = injector.randomNode(), injector.rng.IntN(2) == 0
	injector.topology = injector.HTTP.Cluster().Settings.Topology
	injector.Opts.Node = func(name string, o *appnode.Options) {
		o.Priority, o.Async = cmp.Or(injector.priorities[name], o.Priority), name == framework.AsyncName
		o.ScrubInterval = framework.ScrubInterval
	}
	return injector
}

func (c *chaos) run() {
	c.Network.SetLANLatency()
	c.LoadInterval = 30 * time.Millisecond
	var loads []*framework.Load
	for i := range 3 {
		c.LoadTarget = framework.MonitorAt(c.Monitors.Names()[i%len(c.Monitors.ByName)])
		loads = append(loads, c.Clients.StartLoad(fmt.Sprint(observedPrefix, i), 1))
	}
	counter := startCounterLoad(c.Cluster)
	deadlines := startDeadlineLoad(c.Cluster, c.Seed, 2, 2*framework.MaxLateness) // A key may meet a failover and an outage.
	c.pollers = c.startPollers()
	c.observers = c.startObservers()
	for range chaosRounds {
		if c.victim != "" {
			c.backup = c.Nodes.ByName[c.victim].Mem.Copy()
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
			[]func(){c.Monitors.LoseRegistry, c.restoreStaleRegistry}[loss]()
			c.rebuildFromPrimary()
			c.checkRecovery()
		}
	}
	for _, l := range loads {
		l.Stop()
	}
	counter.Stop()
	deadlines.Stop()
	c.pollers.stop()
	c.background.Wait() // reads on an asynchronous standby are slow
	c.WaitHealthy()
	if c.Nodes.ByName[framework.AsyncName] != nil {
		c.WaitAsyncCaughtUp(framework.AsyncName) // The web UI reports an asynchronous standby that lags far behind.
	}
	counter.check()
	deadlines.check()
	c.checkWebUIsHealthy()
	c.checkObservers()
	c.checkStatuses()
	c.checkHistory()
	c.Verify()
	if c.Nodes.ByName[framework.AsyncName] != nil {
		c.checkAsyncStandby()
	}
}

// checkAsyncStandby asserts that the asynchronous standby catches up with the primary and was never in sync.
func (c *chaos) checkAsyncStandby() {
	c.Network.SetAllLinks(memnet.Link{}) // Reading a large map over the slow link would time out.
	c.Eventually("the asynchronous standby matches the primary", func() bool {
		want, err := c.HTTP.Replica(c.MapStatus().Primary)
		got, errAsync := c.HTTP.Replica(framework.AsyncName)
		return err == nil && errAsync == nil && reflect.DeepEqual(want, got)
	})
	for _, e := range c.Monitors.History() {
		require.NotContains(c.T, eventlog.Describe(e).Message, "added "+framework.AsyncName)
	}
}

func (c *chaos) randomNode() string { return c.Nodes.Names()[c.rng.IntN(len(c.Nodes.Names()))] }

func (c *chaos) injectFault() {
	name := c.randomNode()
	running := c.Nodes.ByName[name].Running()
	switch c.rng.IntN(23) {
	case 0:
		if running {
			c.Nodes.Crash(name)
		}
	case 1:
		if running {
			c.powerLoss(name)
		}
	case 2, 3, 4:
		c.Revive(name)
	case 5:
		if running {
			c.Freeze(name)
		}
	case 6, 7:
		c.injectLinkFault()
	case 8:
		c.Logs.LogAction("all links are healed")
		c.Net.HealAll()
		c.Network.SetLANLatency()
	case 9:
		c.injectMonitorFault()
	case 10:
		c.loseDisk()
	case 11:
		c.Logs.LogAction("all nodes are revived")
		for _, name := range c.Nodes.Names() {
			c.Revive(name)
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

func (c *chaos) powerLoss(name string) { c.Cluster.Disks.PowerLoss(name, c.rng) }

func (c *chaos) injectLinkFault() {
	hosts := c.Network.Hosts()[:len(c.Network.Hosts())-1] // exclude the client host
	a, b := hosts[c.rng.IntN(len(hosts))], hosts[c.rng.IntN(len(hosts))]
	switch c.rng.IntN(5) {
	case 0:
		c.Logs.LogAction("cut both " + a + " and " + b)
		c.Net.CutBoth(a, b)
	case 1:
		c.Logs.LogAction("cut " + a + " to " + b)
		c.Net.Cut(a, b)
	case 2:
		c.Logs.LogAction("lossy " + a + " and " + b)
		c.delayedLinks = append(c.delayedLinks, [2]string{a, b})
		c.Network.SetLink(a, b, memnet.Link{Delay: time.Millisecond, Jitter: 50 * time.Millisecond, Loss: 0.3})
	case 3:
		c.Logs.LogAction("reset " + a + " and " + b)
		c.Net.Reset(a, b)
	case 4:
		c.delayedLinks = append(c.delayedLinks, [2]string{a, b})
		c.Logs.LogAction("starved " + a + " to " + b)
		c.Net.SetLink(a, b, memnet.Link{Rate: 4 << 10 << c.rng.IntN(8)})
	}
}

func (c *chaos) randomMonitor() string {
	names := c.Monitors.Names()
	return names[c.rng.IntN(len(names))]
}

func (c *chaos) injectMonitorFault() {
	name := c.randomMonitor()
	switch {
	case !c.Monitors.ByName[name].Running():
		c.Logs.LogAction(name + " starts")
		c.Monitors.Start(name)
	case c.Opts.Monitors > 1 && c.rng.IntN(3) == 0:
		c.Freeze(name)
		time.Sleep(time.Duration(c.rng.Int64N(int64(time.Second))))
		c.Unfreeze(name)
	case c.rng.IntN(2) == 0:
		c.Monitors.Stall(name, time.Duration(c.rng.Int64N(int64(time.Second))))
	default:
		c.Monitors.Crash(name)
	}
}

// loseDisk wipes the victim's disk.
func (c *chaos) loseDisk() {
	if name := c.crashVictim(); name != "" {
		c.Logs.LogAction(name + " loses its disk")
		c.Nodes.Wipe(name)
		c.victim = ""
	}
}

// crashVictim crashes the victim and returns its name if another replica is in sync while it is down, which guarantees
// that no acknowledged write exists only on the victim. Otherwise it returns "".
func (c *chaos) crashVictim() string {
	name := c.victim
	if name == "" || c.Monitors.Leader() == "" {
		return ""
	}
	if c.Nodes.ByName[name].Running() {
		c.Nodes.Crash(name)
	}
	time.Sleep(time.Second) // its request to shrink the in-sync set to itself may be in flight
	if m := c.MapStatus(); slices.ContainsFunc(m.InSync, func(other string) bool { return other != name }) {
		return name
	}
	return ""
}

// healAll heals all faults.
func (c *chaos) healAll() {
	c.Logs.LogAction("all faults are healed")
	c.Net.HealAll()
	c.Network.SetLANLatency()
	for _, pair := range c.delayedLinks {
		c.Net.Reset(pair[0], pair[1])
	}
	c.delayedLinks = nil
	c.Net.SetResolver(memnet.ResolverResponds)
	failedLogs := slices.DeleteFunc(c.Monitors.Names(), func(name string) bool { return !c.LogDisks[name].ReadOnly.Load() })
	c.Disks.FreeAll()
	c.Disks.RepairAll()
	c.disksFull = false
	c.background.Wait()
	for _, name := range c.Monitors.Names() {
		c.Unfreeze(name)
		if !c.Monitors.ByName[name].Running() {
			c.Monitors.Start(name)
		}
	}
	for _, name := range c.Nodes.Names() {
		for _, operation := range append(framework.DiskOperations, framework.AllocateOperation) {
			c.Nodes.ByName[name].Disk.Heal(operation) // cancel faults that have not fired yet
		}
		c.Revive(name)
	}
	c.readdMonitors()
	c.Nodes.RestartExited()
	c.Monitors.WaitReady(failedLogs...)
	if len(failedLogs) > 0 && len(c.Monitors.ByName) > 1 {
		time.Sleep(11 * time.Second) // Raft backs off for about 10 s from a follower that could not append; see seed 1006.
	}
	c.removeClones()
	c.rejoin()
	c.checkNoLateAdminRequest()
}
