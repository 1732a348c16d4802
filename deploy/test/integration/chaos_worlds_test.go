package integration

import (
	"bytes"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/memdisk"
	"understudy.example/pkg/testkit/memnet"
)

// faultsVariable, set to names of worlds separated by commas, has the random harm draw
// these alone.
const faultsVariable = "UNDERSTUDY_CHAOS_WORLDS"

// environmentFault is a fault of real machines that is more than a crash or a cut.
type environmentFault struct {
	name string
	hit  func(*chaos)
}

var environmentFaults = []environmentFault{
	{"copied", (*chaos).cloneDirectory},
	{"moved", (*chaos).moveNode},
	{"restored", (*chaos).restoreBackup},
	{"incomplete", (*chaos).loseFile},
	{"corrupt", (*chaos).corruptRunning},
	{"corrupt-stopped", (*chaos).corruptStopped},
	{"port", (*chaos).closePrimaryPort},
	{"eio", (*chaos).failOnce},
	{"full", (*chaos).fillOrEmptyDisks},
	{"read-only", (*chaos).turnReadOnly},
	{"forgetful", (*chaos).forgetRegistry},
	{"monitor", (*chaos).moveMonitor},
	{"monitors", (*chaos).moveMonitors},
	{"hung", (*chaos).hangLeaderDisk},
	{"log", (*chaos).failMonitorLog},
	{"added", (*chaos).addWhileOneIsDown},
	{"names", (*chaos).injectDNSFault},
	{"late", (*chaos).sendLateAdminRequest},
}

func (c *chaos) injectEnvironmentFault() {
	drawn := environmentFaults
	if named := os.Getenv(faultsVariable); named != "" {
		drawn = slices.DeleteFunc(slices.Clone(environmentFaults), func(w environmentFault) bool { return !slices.Contains(strings.Split(named, ","), w.name) })
	}
	drawn[c.rng.IntN(len(drawn))].hit(c)
}

// freshHost returns a host that was never used.
func (c *chaos) freshHost() string {
	c.fresh++
	return fmt.Sprint("host", c.fresh)
}

// cloneDirectory starts a second process on a copy of a node's directory, and maybe ends
// the primary a little later. If there is a copy, its process ends or starts anew.
func (c *chaos) cloneDirectory() {
	for host, s := range c.extraNodes {
		if s.running() {
			c.crashExtraNode(host)
		} else {
			c.startExtraNode(host)
		}
		return
	}
	of := c.anyNode()
	c.startClone(of, c.oneOf(of, "stranger"), c.freshHost())
	if c.rng.IntN(2) == 0 {
		time.Sleep(time.Duration(c.rng.Int64N(int64(time.Second))))
		if primary := c.mapStatus().Primary; slices.Contains(c.names(), primary) && c.nodes[primary].running() {
			c.crash(primary)
		}
	}
}

// moveNode has a node return on another host. Its old directory stays where it was, and
// the old host may boot again.
func (c *chaos) moveNode() {
	if len(c.extraNodes) > 0 {
		c.cloneDirectory()
		return
	}
	name := c.anyNode()
	if c.nodes[name].running() {
		c.crash(name)
	}
	c.moveAway(name, c.freshHost())
	c.start(name)
}

// alterVictimDirectory changes the victim's directory while the victim is down, alone or with all other
// nodes. The monitors have heard that more was committed than what is left holds.
func (c *chaos) alterVictimDirectory(what string, change func(mem *memdisk.Disk) *memdisk.Disk) {
	c.net.HealAll()
	c.lanLinks()
	heard := c.committed()
	time.Sleep(200 * time.Millisecond) // it is in a heartbeat
	if c.victim != "" && c.leader() != "" && c.rng.IntN(2) == 0 {
		for _, name := range c.names() {
			if c.nodes[name].running() {
				c.crash(name)
			}
		}
	}
	name := c.crashVictim()
	if name == "" {
		return
	}
	left := change(c.nodes[name].mem.Copy())
	if c.journalEnd(left).Compare(heard) >= 0 {
		return
	}
	c.logs.note(name + " " + what)
	c.victim = ""
	c.nodes[name] = newNode(left)
	c.start(name)
	time.Sleep(2 * time.Second)
}

// committed returns the highest committed position that a node names which the leading
// monitor hears.
func (c *chaos) committed() (highest protocol.Position) {
	for _, n := range c.http.cluster().Nodes {
		hb, err := c.http.heartbeat(n.Name)
		if err == nil && len(hb.Maps) == 1 && n.HeartbeatAgeMS >= 0 && n.HeartbeatAgeMS < 200 && hb.Maps[0].Commit.Compare(highest) > 0 {
			highest = hb.Maps[0].Commit
		}
	}
	return highest
}

// journalEnd returns where the journal in a directory ends, as a process on a copy of it says
// that reaches no other; zero if none starts on it.
func (c *chaos) journalEnd(mem *memdisk.Disk) (end protocol.Position) {
	host := c.freshHost()
	for _, other := range c.hosts() {
		if other != clientHost {
			c.net.CutBoth(host, other)
		}
	}
	c.extraNodes[host] = &extraNode{newNode(mem.Copy()), "", host}
	c.startExtraNode(host)
	time.Sleep(100 * time.Millisecond)
	if hb, err := c.http.heartbeat(host); err == nil && len(hb.Maps) == 1 {
		end = hb.Maps[0].Position
	}
	c.removeExtraNode(host)
	return end
}

// restoreBackup has the victim return from a backup, in the place of its directory or on
// another host.
func (c *chaos) restoreBackup() {
	name := c.victim
	if name == "" || c.rng.IntN(2) == 0 {
		c.alterVictimDirectory("returns from a backup", func(*memdisk.Disk) *memdisk.Disk { return c.backup.Copy() })
		return
	}
	if len(c.extraNodes) == 0 {
		if c.nodes[name].running() {
			c.crash(name)
		}
		c.moveAway(name, c.freshHost())
		c.restore(name, c.backup)
		c.start(name)
	}
}

func (c *chaos) loseFile() {
	c.alterVictimDirectory("returns without a file", func(mem *memdisk.Disk) *memdisk.Disk {
		if all := listFiles(c.t, mem, "/data"); len(all) > 0 {
			lost := all[len(all)-1-c.rng.IntN(min(len(all), 8))]
			c.logs.note("lost: " + lost)
			require.NoError(c.t, mem.Remove("lose", lost))
		}
		return mem
	})
}

// corruptFile injects a random storage fault into a journal file or the accepted epochs.
func (c *chaos) corruptFile(mem *memdisk.Disk) {
	all := append(listFiles(c.t, mem, "/data/maps"), "/data/accepted.json")
	file, fault := all[c.rng.IntN(len(all))], storageFaults[c.rng.IntN(len(storageFaults))]
	content, _ := disk.ReadFile(mem, "corrupt", file)
	older, _ := disk.ReadFile(c.backup, "corrupt", file)
	used := len(bytes.TrimRight(content, "\x00"))
	if used > 0 && (older != nil || fault.name != olderCopy.name) {
		c.logs.note(fault.name + " in " + file)
		_ = fault.inject(mem, file, c.rng.IntN(used), older) // A running node may have deleted the file.
	}
}

// corruptRunning corrupts the victim's disk under load. No other fault is injected until the repair is complete,
// because the victim could become the last replica and then crash.
func (c *chaos) corruptRunning() {
	name := c.victim
	if name == "" {
		return
	}
	c.restart(name) // It may still run with the default scrub interval.
	c.repair()
	c.waitHealthy()
	c.logs.note(name + " has a corrupt disk")
	c.corruptFile(c.nodes[name].mem)
	time.Sleep(3 * scrubInterval)
	c.eventually("the repair is complete", func() bool { return len(c.repairsAndFailures()) == 0 })
}

// corruptStopped has the victim return with a corrupt file, alone or with all other nodes.
func (c *chaos) corruptStopped() {
	c.alterVictimDirectory("returns with a corrupt file", func(mem *memdisk.Disk) *memdisk.Disk {
		c.corruptFile(mem)
		return mem
	})
}

// diskOperations are those of a node's disk that may fail once.
var diskOperations = []string{"datadir", "journal sync", "journal segment write", "journal prepare", "journal trim", "journal snapshot", "journal install", "journal open", "disk probe"}

// failOnce has an operation of the victim's disk fail, at its next start or soon after. It does
// not fail once the victim has the only copy.
func (c *chaos) failOnce() {
	name := c.crashVictim()
	if name == "" {
		return
	}
	c.logs.note(name + " has a disk that fails once")
	c.victim = ""
	disk, operation := c.nodes[name].disk, diskOperations[c.rng.IntN(len(diskOperations))]
	disk.Fail(operation, 1+c.rng.IntN(5), syscall.EIO)
	c.start(name)
	c.background.Go(func() {
		for began := time.Now(); time.Since(began) < chaosRoundDuration; { // it is healed after all harm
			if hb, err := c.http.heartbeat(name); err == nil && len(hb.Maps) > 0 && hb.Maps[0].State == protocol.StatePrimaryAlone {
				disk.Heal(operation)
				return
			}
			time.Sleep(5 * time.Millisecond)
		}
	})
}

// fillOrEmptyDisks leaves all disks without room, or gives them room again.
func (c *chaos) fillOrEmptyDisks() {
	c.full = !c.full
	if c.full {
		c.fillDisks()
	} else {
		c.emptyDisks()
	}
}

// turnReadOnly has the disk of a node refuse all writes, until the harm is over.
func (c *chaos) turnReadOnly() { c.makeReadOnly(c.anyNode()) }

// failMonitorLog has a monitor's log refuse all writes, until the monitor restarts or the harm is over.
func (c *chaos) failMonitorLog() {
	name := c.anyMonitor()
	c.logs.note("the log of " + name + " turns read-only")
	c.logDisks[name].readOnly.Store(true)
}

// forgetRegistry has a monitor return with its identity, and without its log or with an
// older one. All others are voters meanwhile.
func (c *chaos) forgetRegistry() {
	name := c.anyMonitor()
	if len(c.monitors) == 1 || c.monitorsLeave || slices.ContainsFunc(c.monitorNames(), func(n string) bool { return !c.ready(n) }) {
		return
	}
	time.Sleep(3 * time.Second) // they tell each other what they hold
	c.crashMonitorOf(name)
	_, err := os.Stat(c.monitorDir(name) + ".copy")
	switch {
	case c.rng.IntN(2) == 0:
		c.removeMonitorFiles(name, "registry.db")
	case err != nil:
		c.copyMonitor(name)
	default:
		c.restoreMonitor(name)
	}
	c.startMonitorOf(name)
}

// moveMonitor has one of several monitors return at another address.
func (c *chaos) moveMonitor() {
	if name := c.anyMonitor(); len(c.monitors) > 1 && c.ready(name) {
		c.crashMonitorOf(name)
		c.moveTo(name, c.freshHost())
		c.startMonitorOf(name)
	}
}

// moveMonitors has all monitors return at other addresses, and restarts the nodes with
// these, one after the other.
func (c *chaos) moveMonitors() {
	for _, name := range c.monitorNames() {
		c.crashMonitorOf(name)
		c.moveTo(name, c.freshHost())
	}
	for _, name := range c.monitorNames() {
		c.startMonitorOf(name)
	}
	for _, name := range c.names() {
		c.restart(name)
	}
}

func (c *chaos) injectDNSFault() {
	c.logs.note("the resolver changes")
	c.net.SetResolver([]memnet.Resolver{memnet.ResolverResponds, memnet.ResolverFails, memnet.ResolverSilent}[c.rng.IntN(3)])
}

// sendLateAdminRequest has a monitor hang when an operator gives it an order, until the operator has
// given up.
func (c *chaos) sendLateAdminRequest() {
	name := c.anyMonitor()
	if !c.monitors[name].running() {
		return
	}
	hold := time.Minute + time.Duration(len(c.abandonedTimeouts))*time.Second // which no other order sets
	c.abandonedTimeouts = append(c.abandonedTimeouts, protocol.Duration(hold))
	a := c.http.adminWithHang(func() { c.freeze(name) }, http.MethodPatch, monitorAt(name)+"/v1/config", fmt.Sprintf(`{"hold":%q}`, hold))
	require.Equal(c.t, noResponse, a.code())
	c.unfreeze(name)
}

// checkNoLateAdminRequest requires that no order is in force whose sender gave up first.
func (c *chaos) checkNoLateAdminRequest() {
	c.t.Helper()
	if hold := c.http.cluster().Settings.Hold; slices.Contains(c.abandonedTimeouts, hold) {
		c.fail("an order is in force that its sender gave up: a hold of %s", time.Duration(hold))
	}
}

// removeClones leaves each node one directory. A copy may be the one that counts by now: so
// the map has to do without either before both are ended.
func (c *chaos) removeClones() {
	c.t.Helper()
	c.resetAdminState()
	for host, s := range c.extraNodes {
		for try := 0; !c.mapStatus().Serving; try++ {
			require.Less(c.t, try, 9, "no directory of %s ends this: %+v", s.of, c.http.cluster())
			c.runOneOf(s, host, try%3)
			time.Sleep(3 * time.Second)
		}
		c.rejoin() // others may be needed
		c.eventually("the map does without both directories of "+s.of, func() bool {
			c.admin(http.MethodPut, "/v1/nodes/"+s.of+"/maintenance", `{"on":true}`)
			if c.isNode(s) {
				c.admin(http.MethodDelete, "/v1/nodes/"+s.name+"?force=true", "")
			}
			time.Sleep(time.Second)
			g := c.mapStatus()
			return g.Serving && !slices.Contains(g.InSync, s.of) && !slices.Contains(g.InSync, s.name)
		})
		c.removeExtraNode(host)
		c.eventually(s.name+" is forgotten", func() bool {
			if !c.isNode(s) {
				return true
			}
			c.admin(http.MethodDelete, "/v1/nodes/"+s.name+"?force=true", "") // it may have joined a moment ago
			return false
		})
		c.crash(s.of)
		c.wipe(s.of)
		c.start(s.of)
	}
	c.resetAdminState()
}

// isNode tells whether a copy is registered as a node of its own: where the original has
// another directory by now, and the copy another name.
func (c *chaos) isNode(s *extraNode) bool {
	_, known := c.entry(s.name)
	return known && s.name != s.of
}

// runOneOf has a node run on both of its directories, or on one of them alone: while
// both run, the one that is registered may keep the one that counts out.
func (c *chaos) runOneOf(s *extraNode, host string, which int) {
	const original, copied = 1, 2
	switch {
	case which != copied && !c.nodes[s.of].running():
		c.start(s.of)
	case which == copied && c.nodes[s.of].running():
		c.crash(s.of)
	}
	switch {
	case which != original && !s.running():
		c.startExtraNode(host)
	case which == original && s.running():
		c.crashExtraNode(host)
	}
}
