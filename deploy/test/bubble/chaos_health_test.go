package bubble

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

// TestChaosWhileAllRun causes faults with which every process goes on running, one after the other,
// under load. The primary may change only if it could not serve its clients and another node
// could, and then only once.
func TestChaosWhileAllRun(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	forSeeds(t, 0, func(t *testing.T, seed uint64, _ clusterOptions) {
		x := &impaired{rng: rand.New(rand.NewPCG(seed, 2)), syncs: map[string]*atomic.Int64{"app1": {}, "app2": {}, "app3": {}}}
		o := []clusterOptions{two(), three(), {nodes: 2, monitors: 3}}[seed%3]
		o.node = func(name string, o *appnode.Options) { o.Files = lateFS{o.Files, x.syncs[name]} }
		inBubble(t, o, func(_ *testing.T, c *cluster) {
			x.cluster, c.pace = c, 100*time.Millisecond
			c.plainLinks()
			l := c.startLoad("load", 2)
			for range 4 {
				x.impair()
			}
			l.stop()
			c.finish()
		})
	})
}

// impaired is one run of such faults.
type impaired struct {
	*cluster
	rng   *rand.Rand
	syncs map[string]*atomic.Int64 // how long a sync takes at each node
}

// impairment is a fault of some nodes for a time. It returns true if a primary among them may
// not have served its clients.
type impairment func(x *impaired, nodes []string, lasts time.Duration) (severe bool)

var impairments = []impairment{
	(*impaired).filter, (*impaired).fill, (*impaired).slowDown, (*impaired).forget, (*impaired).loseLargePackets, (*impaired).deleteDirectory,
}

func (x *impaired) upTo(d time.Duration) time.Duration { return time.Duration(x.rng.Int64N(int64(d))) }

func (x *impaired) impair() {
	time.Sleep(x.upTo(time.Second))
	x.waitWell()
	epoch := x.mapView().Epoch
	primary, standby := x.roles()
	nodes := [][]string{{primary}, {primary}, {standby}, x.names()}[x.rng.IntN(4)]
	severe := impairments[x.rng.IntN(len(impairments))](x, nodes, x.upTo(8*time.Second))
	x.story.note("the fault is over")
	time.Sleep(3 * time.Second) // reports of it are still under way
	x.waitWell()
	if severe && len(nodes) == 1 && nodes[0] == primary {
		epoch++
	}
	require.LessOrEqual(x.t, x.mapView().Epoch, epoch, "a needless change of the primary")
}

// during switches a fault on at each node, and off after a time.
func (x *impaired) during(what string, nodes []string, lasts time.Duration, turn func(name string, on bool)) {
	x.story.note(fmt.Sprintf("%v: %s, for %s", nodes, what, lasts))
	for _, name := range nodes {
		turn(name, true)
	}
	time.Sleep(lasts)
	for _, name := range nodes {
		turn(name, false)
	}
}

func (x *impaired) filter(nodes []string, lasts time.Duration) bool {
	x.during("no new connections", nodes, lasts, x.net.Filter)
	return lasts >= 3*time.Second // three questions
}

func (x *impaired) fill(nodes []string, lasts time.Duration) bool {
	x.during("full disk", nodes, lasts, func(name string, on bool) {
		mem := x.nodes[name].mem
		if mem.SetRoom(0); on {
			mem.SetRoom(mem.Used())
		}
	})
	return true
}

func (x *impaired) slowDown(nodes []string, lasts time.Duration) bool {
	each := x.upTo(3 * time.Second)
	x.during("a sync takes "+each.String(), nodes, lasts, func(name string, on bool) {
		if x.syncs[name].Store(0); on {
			x.syncs[name].Store(int64(each))
		}
	})
	return each >= time.Second // a batch that begins a segment takes two
}

func (x *impaired) forget(nodes []string, _ time.Duration) bool {
	x.story.note(fmt.Sprint(nodes, ": a firewall forgets the connections"))
	for _, name := range nodes {
		for _, other := range append(x.names(), x.monitorNames()...) {
			x.net.Forget(name, other)
		}
	}
	return false
}

func (x *impaired) loseLargePackets(nodes []string, lasts time.Duration) bool {
	var large sync.WaitGroup
	defer large.Wait()
	x.during("large packets to and from "+monitorName+" are lost", nodes, lasts, func(name string, on bool) {
		if !on {
			x.plainLinks()
			return
		}
		x.link(name, monitorName, memnet.Link{MTU: 1300})
		key := fmt.Sprint("large-", x.rng.Uint64())
		large.Go(func() { x.put(x.via, key, strings.Repeat("x", 3000)) })
	})
	return false
}

func (x *impaired) deleteDirectory(nodes []string, _ time.Duration) bool {
	if len(nodes) == 1 {
		x.takeAway(nodes[0])
		x.awaitEnd(nodes[0])
	}
	return true
}
