package bubble

import (
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memdisk"
	"understudy.example/pkg/testkit/memnet"
)

// worldsVariable, set to names of worlds separated by commas, has the random harm draw
// these alone.
const worldsVariable = "UNDERSTUDY_CHAOS_WORLDS"

// world is a fault of real machines that is more than a crash or a cut.
type world struct {
	name string
	hit  func(*chaos)
}

var worlds = []world{
	{"copied", (*chaos).copyDirectory},
	{"moved", (*chaos).moveNode},
	{"restored", (*chaos).restoreBackup},
	{"incomplete", (*chaos).loseFile},
	{"eio", (*chaos).failOnce},
	{"full", (*chaos).fillOrEmptyDisks},
	{"forgetful", (*chaos).forgetRegistry},
	{"monitor", (*chaos).moveMonitor},
	{"monitors", (*chaos).moveMonitors},
	{"names", (*chaos).harmNames},
	{"late", (*chaos).orderLate},
}

func (x *chaos) harmWorld() {
	drawn := worlds
	if named := os.Getenv(worldsVariable); named != "" {
		drawn = slices.DeleteFunc(slices.Clone(worlds), func(w world) bool { return !slices.Contains(strings.Split(named, ","), w.name) })
	}
	drawn[x.rng.IntN(len(drawn))].hit(x)
}

// freshHost returns a host that was never used.
func (x *chaos) freshHost() string {
	x.fresh++
	return fmt.Sprint("host", x.fresh)
}

// copyDirectory starts a second process on a copy of a node's directory, and maybe ends
// the primary a little later. If there is a copy, its process ends or starts anew.
func (x *chaos) copyDirectory() {
	for host, s := range x.strangers {
		if s.running() {
			x.crashStranger(host)
		} else {
			x.startStranger(host)
		}
		return
	}
	of := x.anyNode()
	x.runCopy(of, x.one(of, "stranger"), x.freshHost())
	if x.rng.IntN(2) == 0 {
		time.Sleep(time.Duration(x.rng.Int64N(int64(time.Second))))
		if primary := x.mapView().Primary; slices.Contains(x.names(), primary) && x.nodes[primary].running() {
			x.crash(primary)
		}
	}
}

// moveNode has a node return on another host. Its old directory stays where it was, and
// the old host may boot again.
func (x *chaos) moveNode() {
	if len(x.strangers) > 0 {
		x.copyDirectory()
		return
	}
	name := x.anyNode()
	if x.nodes[name].running() {
		x.crash(name)
	}
	x.moveAway(name, x.freshHost())
	x.start(name)
}

// spoil changes the victim's directory while the victim is down, alone or with all other
// nodes. The monitors have heard that more was committed than what is left holds.
func (x *chaos) spoil(what string, change func(mem *memdisk.Disk) *memdisk.Disk) {
	x.net.HealAll()
	x.plainLinks()
	heard := x.committed()
	time.Sleep(200 * time.Millisecond) // it is in a heartbeat
	if x.victim != "" && x.leader() != "" && x.rng.IntN(2) == 0 {
		for _, name := range x.names() {
			if x.nodes[name].running() {
				x.crash(name)
			}
		}
	}
	name := x.endVictim()
	if name == "" {
		return
	}
	left := change(x.nodes[name].mem.Copy())
	if x.endOf(left).Compare(heard) >= 0 {
		return
	}
	x.story.note(name + " " + what)
	x.victim = ""
	x.nodes[name] = newNode(left)
	x.start(name)
	time.Sleep(2 * time.Second)
}

// committed returns the highest committed position that a node names which the leading
// monitor hears.
func (x *chaos) committed() (highest protocol.Position) {
	for _, n := range x.http.cluster().Nodes {
		hb, err := x.http.heartbeat(n.Name)
		if err == nil && len(hb.Maps) == 1 && n.HeartbeatAgeMS >= 0 && n.HeartbeatAgeMS < 200 && hb.Maps[0].Commit.Compare(highest) > 0 {
			highest = hb.Maps[0].Commit
		}
	}
	return highest
}

// endOf returns where the journal in a directory ends, as a process on a copy of it says
// that reaches no other; zero if none starts on it.
func (x *chaos) endOf(mem *memdisk.Disk) (end protocol.Position) {
	host := x.freshHost()
	for _, other := range x.hosts() {
		if other != clientHost {
			x.net.CutBoth(host, other)
		}
	}
	x.strangers[host] = &stranger{newNode(mem.Copy()), "", host}
	x.startStranger(host)
	time.Sleep(100 * time.Millisecond)
	if hb, err := x.http.heartbeat(host); err == nil && len(hb.Maps) == 1 {
		end = hb.Maps[0].Position
	}
	x.endStranger(host)
	return end
}

// restoreBackup has the victim return from a backup, in the place of its directory or on
// another host.
func (x *chaos) restoreBackup() {
	name := x.victim
	if name == "" || x.rng.IntN(2) == 0 {
		x.spoil("returns from a backup", func(*memdisk.Disk) *memdisk.Disk { return x.backup.Copy() })
		return
	}
	if len(x.strangers) == 0 {
		if x.nodes[name].running() {
			x.crash(name)
		}
		x.moveAway(name, x.freshHost())
		x.restore(name, x.backup)
		x.start(name)
	}
}

func (x *chaos) loseFile() {
	x.spoil("returns without a file", func(mem *memdisk.Disk) *memdisk.Disk {
		if all := files(x.t, mem, "/data"); len(all) > 0 {
			lost := all[len(all)-1-x.rng.IntN(min(len(all), 8))]
			x.story.note("lost: " + lost)
			require.NoError(x.t, mem.Remove("lose", lost))
		}
		return mem
	})
}

// operations are those of a node's disk that may fail once.
var operations = []string{"datadir", "journal sync", "journal segment write", "journal prepare", "journal trim", "journal snapshot", "journal install", "journal open", "disk probe"}

// failOnce has an operation of the victim's disk fail, at its next start or soon after. It does
// not fail once the victim has the only copy.
func (x *chaos) failOnce() {
	name := x.endVictim()
	if name == "" {
		return
	}
	x.story.note(name + " has a disk that fails once")
	x.victim = ""
	disk, operation := x.nodes[name].disk, operations[x.rng.IntN(len(operations))]
	disk.Fail(operation, 1+x.rng.IntN(5), syscall.EIO)
	x.start(name)
	x.background.Go(func() {
		for range 800 { // it is healed after all harm
			if hb, err := x.http.heartbeat(name); err == nil && len(hb.Maps) > 0 && hb.Maps[0].State == protocol.StatePrimaryAlone {
				disk.Heal(operation)
				return
			}
			time.Sleep(5 * time.Millisecond)
		}
	})
}

// fillOrEmptyDisks leaves all disks without room, or gives them room again.
func (x *chaos) fillOrEmptyDisks() {
	if x.full = !x.full; x.full {
		x.fillDisks()
	} else {
		x.emptyDisks()
	}
}

// forgetRegistry has a monitor return with its identity, and without its log or with an
// older one. All others are voters meanwhile.
func (x *chaos) forgetRegistry() {
	name := x.anyMonitor()
	if len(x.monitors) == 1 || x.monitorsLeave || slices.ContainsFunc(x.monitorNames(), func(n string) bool { return !x.ready(n) }) {
		return
	}
	time.Sleep(3 * time.Second) // they tell each other what they hold
	x.crashMonitorOf(name)
	_, err := os.Stat(x.disk(name) + ".copy")
	switch {
	case x.rng.IntN(2) == 0:
		x.lose(name, "registry.db")
	case err != nil:
		x.copyMonitor(name)
	default:
		x.restoreMonitor(name)
	}
	x.startMonitorOf(name)
}

// moveMonitor has one of several monitors return at another address.
func (x *chaos) moveMonitor() {
	if name := x.anyMonitor(); len(x.monitors) > 1 && x.ready(name) {
		x.crashMonitorOf(name)
		x.moveTo(name, x.freshHost())
		x.startMonitorOf(name)
	}
}

// moveMonitors has all monitors return at other addresses, and restarts the nodes with
// these, one after the other.
func (x *chaos) moveMonitors() {
	for _, name := range x.monitorNames() {
		x.crashMonitorOf(name)
		x.moveTo(name, x.freshHost())
	}
	for _, name := range x.monitorNames() {
		x.startMonitorOf(name)
	}
	for _, name := range x.names() {
		x.restart(name)
	}
}

func (x *chaos) harmNames() {
	x.story.note("the resolver changes")
	x.net.SetResolver([]memnet.Resolver{memnet.ResolverAnswers, memnet.ResolverFails, memnet.ResolverSilent}[x.rng.IntN(3)])
}

// orderLate has a monitor hang when an operator gives it an order, until the operator has
// given up.
func (x *chaos) orderLate() {
	name := x.anyMonitor()
	if !x.monitors[name].running() {
		return
	}
	hold := time.Minute + time.Duration(len(x.void))*time.Second // which no other order sets
	x.void = append(x.void, protocol.Duration(hold))
	a := x.http.orderAndHang(func() { x.freeze(name) }, http.MethodPatch, monitorAt(name)+"/v1/config", fmt.Sprintf(`{"hold":%q}`, hold))
	require.Equal(x.t, noAnswer, a.code())
	x.unfreeze(name)
}

// judgeLate requires that no order is in force whose sender gave up first.
func (x *chaos) judgeLate() {
	x.t.Helper()
	if hold := x.http.cluster().Settings.Hold; slices.Contains(x.void, hold) {
		x.find("an order is in force that its sender gave up: a hold of %s", time.Duration(hold))
	}
}

// endCopies leaves each node one directory. A copy may be the one that counts by now: so
// the map has to do without either before both are ended.
func (x *chaos) endCopies() {
	x.t.Helper()
	x.endOrders()
	for host, s := range x.strangers {
		for try := 0; !x.mapView().Serving; try++ {
			require.Less(x.t, try, 9, "no directory of %s ends this: %+v", s.of, x.http.cluster())
			x.runOneOf(s, host, try%3)
			time.Sleep(3 * time.Second)
		}
		x.rejoin() // others may be needed
		x.eventually("the map does without both directories of "+s.of, func() bool {
			x.order(http.MethodPut, "/v1/nodes/"+s.of+"/maintenance", `{"on":true}`)
			if x.isNode(s) {
				x.order(http.MethodDelete, "/v1/nodes/"+s.name, "")
			}
			time.Sleep(time.Second)
			g := x.mapView()
			return g.Serving && !slices.Contains(g.InSync, s.of) && !slices.Contains(g.InSync, s.name)
		})
		x.endStranger(host)
		x.eventually(s.name+" is forgotten", func() bool {
			if !x.isNode(s) {
				return true
			}
			x.order(http.MethodDelete, "/v1/nodes/"+s.name, "") // it may have joined a moment ago
			return false
		})
		x.crash(s.of)
		x.wipe(s.of)
		x.start(s.of)
	}
	x.endOrders()
}

// isNode tells whether a copy is registered as a node of its own: where the original has
// another directory by now, and the copy another name.
func (x *chaos) isNode(s *stranger) bool {
	_, known := x.entry(s.name)
	return known && s.name != s.of
}

// runOneOf has a node run on both of its directories, or on one of them alone: while
// both run, the one that is registered may keep the one that counts out.
func (x *chaos) runOneOf(s *stranger, host string, which int) {
	const original, copied = 1, 2
	switch {
	case which != copied && !x.nodes[s.of].running():
		x.start(s.of)
	case which == copied && x.nodes[s.of].running():
		x.crash(s.of)
	}
	switch {
	case which != original && !s.running():
		x.startStranger(host)
	case which == original && s.running():
		x.crashStranger(host)
	}
}
