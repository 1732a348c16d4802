package bubble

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
	// size. It selects the full size, and runs each tale in every topology.
	runsVariable = "UNDERSTUDY_CHAOS_RUNS"
	// fromVariable, set to a number, is the first of them.
	fromVariable = "UNDERSTUDY_CHAOS_FROM"
)

// TestChaos does all kinds of harm at random moments, under load, and judges
// what is left when it is over: nothing that was acknowledged is lost, nothing
// that was refused is there, and the cluster is whole again. Now and then the harm
// is undone, and then nothing may be slow any more, whatever came before. Every third
// run has a follower, which is harmed like any node.
func TestChaos(t *testing.T) {
	t.Parallel()
	forSeeds(t, 4, func(t *testing.T, seed uint64, o clusterOptions) {
		inBubble(t, o, func(t *testing.T, c *cluster) {
			x := newChaos(c, seed)
			if seed%3 == 2 {
				x.addFollower(far, farLink)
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
		two(),
		three(),
		five(),
		{nodes: 9},
		{nodes: 3, copies: 2, monitors: 3},
		{nodes: 5, monitors: 3},
		{nodes: 9, copies: 5, monitors: 3},
		{nodes: 5, copies: 2},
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
			o.copying = seed%3 == 0
			o.settings = func(s *protocol.Settings) { s.ReplaceAfter = chaosReplaceAfter }
			try(t, seed, o)
		})
	}
}

// chaosReplaceAfter is so short that spares step in all the time.
const chaosReplaceAfter = protocol.Duration(1500 * time.Millisecond)

// A run does harm for a while, undoes it, and begins again.
const (
	stretches = 2
	stretch   = 4 * time.Second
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
	monitorsLeave bool
	topology      string         // that the run began with
	priorities    map[string]int // of nodes that were given one
	background    sync.WaitGroup // orders, and what ends by itself
	late          [][2]string    // links whose last bytes may be under way for seconds
	askers        *askers
	witnesses     []*witness
	calms         int
	fresh         int                 // hosts that were taken beside the first
	full          bool                // all disks
	backup        *memdisk.Disk       // of the victim's disk
	void          []protocol.Duration // holds that were ordered too late
}

func newChaos(c *cluster, seed uint64) *chaos {
	x := &chaos{cluster: c, rng: rand.New(rand.NewPCG(seed, 1)), priorities: map[string]int{}}
	x.victim, x.monitorsLeave = x.anyNode(), x.rng.IntN(2) == 0
	x.topology = x.http.cluster().Settings.Topology
	x.opts.node = func(name string, o *appnode.Options) {
		o.Priority, o.Follower = cmp.Or(x.priorities[name], o.Priority), name == far
	}
	return x
}

func (x *chaos) run() {
	x.plainLinks()
	x.pace = 30 * time.Millisecond
	var loads []*load
	for i := range 3 {
		x.via = monitorAt(x.monitorNames()[i%len(x.monitors)])
		loads = append(loads, x.startLoad(fmt.Sprint(witnessed, i), 1))
	}
	x.askers = x.startAskers()
	x.witnesses = x.startWitnesses()
	for range stretches {
		if x.victim != "" {
			x.backup = x.nodes[x.victim].mem.Copy()
		}
		for end := time.Now().Add(stretch); time.Now().Before(end); {
			x.harm()
			time.Sleep(time.Duration(x.rng.Int64N(int64(800 * time.Millisecond))))
		}
		x.mend()
		if x.rng.IntN(2) == 0 {
			x.changeUnderReads()
		}
		x.calm()
		if x.rng.IntN(8) == 0 {
			x.loseRegistry()
			x.adoptWhoServes()
			x.calm()
		}
	}
	for _, l := range loads {
		l.stop()
	}
	x.askers.stop()
	x.background.Wait() // reads at a follower take long
	x.waitWell()
	x.judgePages()
	x.judgeWitnesses()
	x.judgeViews()
	x.judgeHistory()
	x.finish()
	if x.nodes[far] != nil {
		x.judgeFollower()
	}
}

// judgeFollower requires that the follower gets all that the primary has, and was never in sync.
func (x *chaos) judgeFollower() {
	x.eventually("the follower's copy is the primary's", func() bool {
		want, err := x.http.replica(x.mapView().Primary)
		have, errFar := x.http.replica(far)
		return err == nil && errFar == nil && reflect.DeepEqual(want, have)
	})
	for _, e := range x.past() {
		require.NotContains(x.t, e.Detail, "added "+far)
	}
}

func (x *chaos) anyNode() string { return x.names()[x.rng.IntN(len(x.names()))] }

func (x *chaos) harm() {
	name := x.anyNode()
	running := x.nodes[name].running()
	switch x.rng.IntN(23) {
	case 0:
		if running {
			x.crash(name)
		}
	case 1:
		if running {
			x.powerCut(name)
		}
	case 2, 3, 4:
		x.revive(name)
	case 5:
		if running {
			x.freeze(name)
		}
	case 6, 7:
		x.harmLink()
	case 8:
		x.story.note("all links are mended")
		x.net.HealAll()
		x.plainLinks()
	case 9:
		x.harmMonitor()
	case 10:
		x.loseDisk()
	case 11:
		x.story.note("everybody is revived")
		for _, name := range x.names() {
			x.revive(name)
		}
	case 12, 13, 14:
		x.operate()
	case 15:
		x.harmDisk(name)
	case 16:
		x.restart(name)
	case 17:
		x.changeMonitors()
	case 18, 19, 20:
		x.harmWorld()
	case 21, 22: // let it be
	}
}

// powerCut is powerOff with a disk that has lost what was not synced.
func (c *cluster) powerCut(name string, rng *rand.Rand) {
	c.story.note(name + " and its disk lose their power")
	c.net.PowerOff(c.http.host(name))
	n := c.nodes[name]
	n.mem = n.mem.PowerCut(rng)
	_ = n.end() // how a crash ends does not matter
	n.disk = memdisk.NewFaulty(n.mem)
}

func (x *chaos) powerCut(name string) { x.cluster.powerCut(name, x.rng) }

func (x *chaos) harmLink() {
	hosts := x.hosts()[:len(x.hosts())-1] // not the clients'
	a, b := hosts[x.rng.IntN(len(hosts))], hosts[x.rng.IntN(len(hosts))]
	switch x.rng.IntN(5) {
	case 0:
		x.story.note("cut both " + a + " and " + b)
		x.net.CutBoth(a, b)
	case 1:
		x.story.note("cut " + a + " to " + b)
		x.net.Cut(a, b)
	case 2:
		x.story.note("lossy " + a + " and " + b)
		x.late = append(x.late, [2]string{a, b})
		x.link(a, b, memnet.Link{Delay: time.Millisecond, Jitter: 50 * time.Millisecond, Loss: 0.3})
	case 3:
		x.story.note("reset " + a + " and " + b)
		x.net.Reset(a, b)
	case 4:
		x.late = append(x.late, [2]string{a, b})
		x.story.note("starved " + a + " to " + b)
		x.net.SetLink(a, b, memnet.Link{Rate: 4 << 10 << x.rng.IntN(8)})
	}
}

func (x *chaos) anyMonitor() string {
	names := x.monitorNames()
	return names[x.rng.IntN(len(names))]
}

func (x *chaos) harmMonitor() {
	name := x.anyMonitor()
	switch {
	case !x.monitors[name].running():
		x.story.note(name + " starts")
		x.startMonitorOf(name)
	case x.opts.monitors > 1 && x.rng.IntN(3) == 0:
		x.freeze(name)
		time.Sleep(time.Duration(x.rng.Int64N(int64(time.Second))))
		x.unfreeze(name)
	default:
		x.crashMonitorOf(name)
	}
}

// loseDisk gives the victim an empty disk.
func (x *chaos) loseDisk() {
	if name := x.endVictim(); name != "" {
		x.story.note(name + " loses its disk")
		x.wipe(name)
		x.victim = ""
	}
}

// endVictim ends the victim's process and returns its name, if another replica is in
// sync while it is dead: then nobody can have acknowledged anything that is only there.
// Else it returns "".
func (x *chaos) endVictim() string {
	name := x.victim
	if name == "" || x.leader() == "" {
		return ""
	}
	if x.nodes[name].running() {
		x.crash(name)
	}
	time.Sleep(time.Second) // a wish of its own may be under way, for a set of itself alone
	if g := x.mapView(); slices.ContainsFunc(g.InSync, func(other string) bool { return other != name }) {
		return name
	}
	return ""
}

// mend undoes all harm.
func (x *chaos) mend() {
	x.story.note("the harm is over")
	x.net.HealAll()
	x.plainLinks()
	for _, pair := range x.late {
		x.net.Reset(pair[0], pair[1])
	}
	x.late = nil
	x.net.SetResolver(memnet.ResolverAnswers)
	x.emptyDisks()
	x.full = false
	x.background.Wait()
	for _, name := range x.monitorNames() {
		x.unfreeze(name)
		if !x.monitors[name].running() {
			x.startMonitorOf(name)
		}
	}
	for _, name := range x.names() {
		for _, operation := range append(operations, roomOperation) {
			x.nodes[name].disk.Heal(operation) // what has not failed yet does not
		}
		x.revive(name)
	}
	x.takeMonitorsIn()
	x.replaceEnded()
	x.endCopies()
	x.rejoin()
	x.judgeLate()
}
