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
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memdisk"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

const (
	// runsVariable is the number of seeds that each random test tries; the default is two at the full
	// size. It selects the full size, runs each fault case in every topology, and each prediction in
	// every variant.
	runsVariable = "UNDERSTUDY_CHAOS_RUNS"
	// fromVariable, set to a number, is the first of them.
	fromVariable = "UNDERSTUDY_CHAOS_FROM"
)

// TestChaos does all kinds of harm at random moments, under load, and checks
// what is left when it is over: nothing that was acknowledged is lost, nothing
// that was refused is there, and the cluster is whole again. Now and then the harm
// is undone, and then nothing may be slow any more, whatever came before. Every third
// run has a follower, which is harmed like any node.
func TestChaos(t *testing.T) {
	t.Parallel()
	forSeeds(t, 4, func(t *testing.T, seed uint64, o clusterOptions) {
		withCluster(t, o, func(t *testing.T, c *cluster) {
			x := newChaos(c, seed)
			if seed%3 == 2 {
				x.addAsyncStandby(far, farLink)
				x.waitFollowing(far)
			}
			x.run()
		})
	})
}

// shapes are the clusters that the seeds take in turn: 2, 3, 5 and 9 nodes, with and
// without spares, one monitor or three.
func shapes() []clusterOptions {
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

// forSeeds tries seeds beside each other. By default it begins with the seed first, so
// that the tests take different shapes.
func forSeeds(t *testing.T, first int, try func(t *testing.T, seed uint64, o clusterOptions)) {
	all := shapes()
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
			o.monitor = shortNameDelay
			try(t, seed, o)
		})
	}
}

// chaosReplaceAfter is so short that spares step in all the time.
const chaosReplaceAfter = protocol.Duration(1500 * time.Millisecond)

// A run does harm for a while, undoes it, and begins again.
const (
	chaosRounds        = 2
	chaosRoundDuration = 4 * time.Second
)

// chaos is one run of random harm.
type chaos struct {
	*cluster
	rng *rand.Rand
	// victim is the one node whose disk may be lost, once: two lost disks may
	// hold the only copies.
	victim string
	// monitorsLeave tells that monitors are removed in this run. Else they lose their
	// disks: both together may leave no majority.
	monitorsLeave     bool
	topology          string         // that the run began with
	priorities        map[string]int // of nodes that were given one
	background        sync.WaitGroup // orders, and what ends by itself
	late              [][2]string    // links whose last bytes may be under way for seconds
	pollers           *pollers
	observers         []*clusterObserver
	recoveries        int
	fresh             int                 // hosts that were taken beside the first
	full              bool                // all disks
	backup            *memdisk.Disk       // of the victim's disk
	abandonedTimeouts []protocol.Duration // holds that were ordered too late
}

func newChaos(c *cluster, seed uint64) *chaos {
	x := &chaos{cluster: c, rng: rand.New(rand.NewPCG(seed, 1)), priorities: map[string]int{}}
	x.victim, x.monitorsLeave = x.anyNode(), x.rng.IntN(2) == 0
	x.topology = x.http.cluster().Settings.Topology
	x.opts.node = func(name string, o *appnode.Options) {
		o.Priority, o.Async = cmp.Or(x.priorities[name], o.Priority), name == far
		o.ScrubInterval = scrubInterval
	}
	return x
}

func (c *chaos) run() {
	c.lanLinks()
	c.pace = 30 * time.Millisecond
	var loads []*load
	for i := range 3 {
		c.via = monitorAt(c.monitorNames()[i%len(c.monitors)])
		loads = append(loads, c.startLoad(fmt.Sprint(observedPrefix, i), 1))
	}
	c.pollers = c.startPollers()
	c.observers = c.startObservers()
	for range chaosRounds {
		if c.victim != "" {
			c.backup = c.nodes[c.victim].mem.Copy()
		}
		for end := time.Now().Add(chaosRoundDuration); time.Now().Before(end); {
			c.injectFault()
			time.Sleep(time.Duration(c.rng.Int64N(int64(800 * time.Millisecond))))
		}
		c.repair()
		if c.rng.IntN(2) == 0 {
			c.changeUnderReads()
		}
		c.checkRecovery()
		if loss := c.rng.IntN(8); loss < 2 {
			c.waitReplacementsKnown()
			[]func(){c.loseRegistry, c.returnToOldRegistry}[loss]()
			c.rebuildFromPrimary()
			c.checkRecovery()
		}
	}
	for _, l := range loads {
		l.stop()
	}
	c.pollers.stop()
	c.background.Wait() // reads at a follower take long
	c.waitHealthy()
	if c.nodes[far] != nil {
		c.waitFollowing(far) // The page names a follower that is far behind.
	}
	c.checkWebUIsHealthy()
	c.checkObservers()
	c.checkStatuses()
	c.checkHistory()
	c.verify()
	if c.nodes[far] != nil {
		c.checkAsyncStandby()
	}
}

// checkAsyncStandby requires that the follower gets all that the primary has, and was never in sync.
func (c *chaos) checkAsyncStandby() {
	c.links(memnet.Link{}) // Over the follower's link, the read of a large map would time out.
	c.eventually("the follower's copy is the primary's", func() bool {
		want, err := c.http.replica(c.mapStatus().Primary)
		have, errFar := c.http.replica(far)
		return err == nil && errFar == nil && reflect.DeepEqual(want, have)
	})
	for _, e := range c.history() {
		require.NotContains(c.t, e.Detail, "added "+far)
	}
}

func (c *chaos) anyNode() string { return c.names()[c.rng.IntN(len(c.names()))] }

func (c *chaos) injectFault() {
	name := c.anyNode()
	running := c.nodes[name].running()
	switch c.rng.IntN(23) {
	case 0:
		if running {
			c.crash(name)
		}
	case 1:
		if running {
			c.powerCut(name)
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
		c.logs.note("all links are mended")
		c.net.HealAll()
		c.lanLinks()
	case 9:
		c.injectMonitorFault()
	case 10:
		c.loseDisk()
	case 11:
		c.logs.note("everybody is revived")
		for _, name := range c.names() {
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
	case 21, 22: // let it be
	}
}

// powerCut is powerOff with a disk that has lost what was not synced.
func (c *cluster) powerCut(name string, rng *rand.Rand) {
	c.logs.note(name + " and its disk lose their power")
	c.net.PowerOff(c.http.host(name))
	n := c.nodes[name]
	n.mem = n.mem.PowerLoss(rng)
	_ = n.stop() // how a crash ends does not matter
	n.disk = memdisk.NewFaulty(n.mem)
}

func (c *chaos) powerCut(name string) { c.cluster.powerCut(name, c.rng) }

func (c *chaos) injectLinkFault() {
	hosts := c.hosts()[:len(c.hosts())-1] // not the clients'
	a, b := hosts[c.rng.IntN(len(hosts))], hosts[c.rng.IntN(len(hosts))]
	switch c.rng.IntN(5) {
	case 0:
		c.logs.note("cut both " + a + " and " + b)
		c.net.CutBoth(a, b)
	case 1:
		c.logs.note("cut " + a + " to " + b)
		c.net.Cut(a, b)
	case 2:
		c.logs.note("lossy " + a + " and " + b)
		c.late = append(c.late, [2]string{a, b})
		c.link(a, b, memnet.Link{Delay: time.Millisecond, Jitter: 50 * time.Millisecond, Loss: 0.3})
	case 3:
		c.logs.note("reset " + a + " and " + b)
		c.net.Reset(a, b)
	case 4:
		c.late = append(c.late, [2]string{a, b})
		c.logs.note("starved " + a + " to " + b)
		c.net.SetLink(a, b, memnet.Link{Rate: 4 << 10 << c.rng.IntN(8)})
	}
}

func (c *chaos) anyMonitor() string {
	names := c.monitorNames()
	return names[c.rng.IntN(len(names))]
}

func (c *chaos) injectMonitorFault() {
	name := c.anyMonitor()
	switch {
	case !c.monitors[name].running():
		c.logs.note(name + " starts")
		c.startMonitorOf(name)
	case c.opts.monitors > 1 && c.rng.IntN(3) == 0:
		c.freeze(name)
		time.Sleep(time.Duration(c.rng.Int64N(int64(time.Second))))
		c.unfreeze(name)
	case c.rng.IntN(2) == 0:
		c.stall(name, time.Duration(c.rng.Int64N(int64(time.Second))))
	default:
		c.crashMonitorOf(name)
	}
}

// loseDisk gives the victim an empty disk.
func (c *chaos) loseDisk() {
	if name := c.crashVictim(); name != "" {
		c.logs.note(name + " loses its disk")
		c.wipe(name)
		c.victim = ""
	}
}

// crashVictim ends the victim's process and returns its name, if another replica is in
// sync while it is dead: then nobody can have acknowledged anything that is only there.
// Else it returns "".
func (c *chaos) crashVictim() string {
	name := c.victim
	if name == "" || c.leader() == "" {
		return ""
	}
	if c.nodes[name].running() {
		c.crash(name)
	}
	time.Sleep(time.Second) // a wish of its own may be under way, for a set of itself alone
	if g := c.mapStatus(); slices.ContainsFunc(g.InSync, func(other string) bool { return other != name }) {
		return name
	}
	return ""
}

// repair undoes all harm.
func (c *chaos) repair() {
	c.logs.note("the harm is over")
	c.net.HealAll()
	c.lanLinks()
	for _, pair := range c.late {
		c.net.Reset(pair[0], pair[1])
	}
	c.late = nil
	c.net.SetResolver(memnet.ResolverResponds)
	c.emptyDisks()
	c.repairDisks()
	c.full = false
	c.background.Wait()
	for _, name := range c.monitorNames() {
		c.unfreeze(name)
		if !c.monitors[name].running() {
			c.startMonitorOf(name)
		}
	}
	for _, name := range c.names() {
		for _, operation := range append(diskOperations, allocateOperation) {
			c.nodes[name].disk.Heal(operation) // what has not failed yet does not
		}
		c.revive(name)
	}
	c.readdMonitors()
	c.restartExited()
	c.removeClones()
	c.rejoin()
	c.checkNoLateAdminRequest()
}
