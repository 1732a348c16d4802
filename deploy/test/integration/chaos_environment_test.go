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

// faultsVariable restricts the environment faults to a comma-separated list of names.
const faultsVariable = "UNDERSTUDY_CHAOS_WORLDS"

// environmentFault is a real-world fault that goes beyond a crash or a partition.
type environmentFault struct {
	name   string
	inject func(*chaos)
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
	{"full", (*chaos).toggleFullDisks},
	{"read-only", (*chaos).makeRandomDiskReadOnly},
	{"forgetful", (*chaos).loseRaftLog},
	{"monitor", (*chaos).moveMonitor},
	{"monitors", (*chaos).moveMonitors},
	{"hung", (*chaos).hangLeaderDisk},
	{"log", (*chaos).failMonitorLog},
	{"added", (*chaos).addMonitorWhileVoterDown},
	{"names", (*chaos).injectDNSFault},
	{"burst", (*chaos).injectBurst},
	{"late", (*chaos).sendLateAdminRequest},
}

func (c *chaos) injectEnvironmentFault() {
	candidates := environmentFaults
	if selected := os.Getenv(faultsVariable); selected != "" {
		candidates = slices.DeleteFunc(slices.Clone(environmentFaults), func(f environmentFault) bool {
			return !slices.Contains(strings.Split(selected, ","), f.name)
		})
	}
	candidates[c.rng.IntN(len(candidates))].inject(c)
}

// newHost returns an unused host name.
func (c *chaos) newHost() string {
	c.extraHosts++
	return fmt.Sprint("host", c.extraHosts)
}

// cloneDirectory starts a second process on a clone of a node's data directory, and sometimes crashes the primary
// shortly afterwards. If a clone already exists, it crashes or restarts that process instead.
func (c *chaos) cloneDirectory() {
	for host, extra := range c.extraNodes {
		if extra.running() {
			c.crashExtraNode(host)
		} else {
			c.startExtraNode(host)
		}
		return
	}
	original := c.randomNode()
	c.startClone(original, c.oneOf(original, "impostor"), c.newHost())
	if c.rng.IntN(2) == 0 {
		time.Sleep(time.Duration(c.rng.Int64N(int64(time.Second))))
		if primary := c.mapStatus().Primary; slices.Contains(c.nodeNames(), primary) && c.nodes[primary].running() {
			c.crash(primary)
		}
	}
}

// moveNode restarts a node on another host. The old host keeps its data directory and may boot again.
func (c *chaos) moveNode() {
	if len(c.extraNodes) > 0 {
		c.cloneDirectory()
		return
	}
	name := c.randomNode()
	if c.nodes[name].running() {
		c.crash(name)
	}
	c.moveWithClone(name, c.newHost())
	c.start(name)
}

// alterVictimDirectory modifies the victim's data directory while the victim, and possibly every other node, is down.
// The change is applied only if the monitors have seen a commit position beyond the end of the remaining journal.
func (c *chaos) alterVictimDirectory(what string, change func(mem *memdisk.Disk) *memdisk.Disk) {
	c.net.HealAll()
	c.setLANLatency()
	reportedCommit := c.maxCommit()
	time.Sleep(200 * time.Millisecond) // wait for a heartbeat to report it
	if c.victim != "" && c.leader() != "" && c.rng.IntN(2) == 0 {
		for _, name := range c.nodeNames() {
			if c.nodes[name].running() {
				c.crash(name)
			}
		}
	}
	name := c.crashVictim()
	if name == "" {
		return
	}
	altered := change(c.nodes[name].mem.Copy())
	if c.journalEnd(altered).Compare(reportedCommit) >= 0 {
		return
	}
	c.logs.logAction(name + " " + what)
	c.victim = ""
	c.nodes[name] = newNode(altered)
	c.start(name)
	time.Sleep(2 * time.Second)
}

// maxCommit returns the highest commit position among the nodes that are sending heartbeats to the leader.
func (c *chaos) maxCommit() (highest protocol.Position) {
	for _, n := range c.http.cluster().Nodes {
		hb, err := c.http.heartbeat(n.Name)
		if err == nil && len(hb.Maps) == 1 && n.HeartbeatAgeMS >= 0 && n.HeartbeatAgeMS < 200 && hb.Maps[0].Commit.Compare(highest) > 0 {
			highest = hb.Maps[0].Commit
		}
	}
	return highest
}

// journalEnd returns the end position of the journal on mem, as reported by an isolated process started on a clone. It
// returns zero if the process fails to start.
func (c *chaos) journalEnd(mem *memdisk.Disk) (end protocol.Position) {
	host := c.newHost()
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

// restoreBackup restarts the victim from a disk backup, either in place or on another host.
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
		c.moveWithClone(name, c.newHost())
		c.restore(name, c.backup)
		c.start(name)
	}
}

func (c *chaos) loseFile() {
	c.alterVictimDirectory("returns without a file", func(mem *memdisk.Disk) *memdisk.Disk {
		if all := listFiles(c.t, mem, "/data"); len(all) > 0 {
			lost := all[len(all)-1-c.rng.IntN(min(len(all), 8))]
			c.logs.logAction("lost: " + lost)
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
		c.logs.logAction(fault.name + " in " + file)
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
	c.restart(name) // It may still be using the default scrub interval.
	c.healAll()
	c.waitHealthy()
	c.logs.logAction(name + " has a corrupt disk")
	c.corruptFile(c.nodes[name].mem)
	time.Sleep(3 * scrubInterval)
	c.eventually("the repair is complete", func() bool { return len(repairsAndFailures(c.cluster)) == 0 })
}

// corruptStopped restarts the victim, and possibly every other node, after corrupting one of the victim's files.
func (c *chaos) corruptStopped() {
	c.alterVictimDirectory("returns with a corrupt file", func(mem *memdisk.Disk) *memdisk.Disk {
		c.corruptFile(mem)
		return mem
	})
}

// diskOperations lists the node disk operations that failOnce can fail.
var diskOperations = []string{
	"datadir", "journal sync", "journal segment write", "journal prepare", "journal trim", "journal snapshot",
	"journal install", "journal open", "disk probe",
}

// failOnce makes one disk operation fail on the victim, during or soon after its next start. The fault is canceled if
// the victim becomes the only replica.
func (c *chaos) failOnce() {
	name := c.crashVictim()
	if name == "" {
		return
	}
	c.logs.logAction(name + " has a disk that fails once")
	c.victim = ""
	disk, operation := c.nodes[name].disk, diskOperations[c.rng.IntN(len(diskOperations))]
	disk.Fail(operation, 1+c.rng.IntN(5), syscall.EIO)
	c.start(name)
	c.background.Go(func() {
		for start := time.Now(); time.Since(start) < chaosRoundDuration; { // repair heals it at the end of the round
			if hb, err := c.http.heartbeat(name); err == nil && len(hb.Maps) > 0 && hb.Maps[0].State == protocol.StatePrimaryAlone {
				disk.Heal(operation)
				return
			}
			time.Sleep(5 * time.Millisecond)
		}
	})
}

// toggleFullDisks toggles all disks between full and not full.
func (c *chaos) toggleFullDisks() {
	c.disksFull = !c.disksFull
	if c.disksFull {
		c.fillDisks()
	} else {
		c.freeDisks()
	}
}

// makeRandomDiskReadOnly makes a node's disk read-only until the end of the round.
func (c *chaos) makeRandomDiskReadOnly() { c.makeReadOnly(c.randomNode()) }

// failMonitorLog makes a monitor's Raft log read-only until the monitor restarts or the round ends.
func (c *chaos) failMonitorLog() {
	name := c.randomMonitor()
	c.logs.logAction("the log of " + name + " turns read-only")
	c.logDisks[name].readOnly.Store(true)
}

// loseRaftLog restarts a monitor with its identity intact but its Raft log missing or outdated. It requires all
// other monitors to be voters.
func (c *chaos) loseRaftLog() {
	name := c.randomMonitor()
	if len(c.monitors) == 1 || c.removeMonitors || slices.ContainsFunc(c.monitorNames(), func(n string) bool { return !c.ready(n) }) {
		return
	}
	time.Sleep(3 * time.Second) // let the monitors exchange their log positions
	c.crashMonitor(name)
	_, err := os.Stat(c.monitorDir(name) + ".copy")
	switch {
	case c.rng.IntN(2) == 0:
		c.removeMonitorFiles(name, "registry.db")
	case err != nil:
		c.copyMonitor(name)
	default:
		c.restoreMonitor(name)
	}
	c.startMonitor(name)
}

// moveMonitor restarts one of several monitors at a new address.
func (c *chaos) moveMonitor() {
	if name := c.randomMonitor(); len(c.monitors) > 1 && c.ready(name) {
		c.crashMonitor(name)
		c.moveTo(name, c.newHost())
		c.startMonitor(name)
	}
}

// moveMonitors restarts all monitors at new addresses, and then restarts the nodes one by one with those addresses.
func (c *chaos) moveMonitors() {
	for _, name := range c.monitorNames() {
		c.crashMonitor(name)
		c.moveTo(name, c.newHost())
	}
	for _, name := range c.monitorNames() {
		c.startMonitor(name)
	}
	for _, name := range c.nodeNames() {
		c.restart(name)
	}
}

func (c *chaos) injectDNSFault() {
	c.logs.logAction("the resolver changes")
	c.net.SetResolver([]memnet.Resolver{memnet.ResolverResponds, memnet.ResolverFails, memnet.ResolverHangs}[c.rng.IntN(3)])
}

// sendLateAdminRequest freezes a monitor as an admin request is sent to it, until the sender has timed out.
func (c *chaos) sendLateAdminRequest() {
	name := c.randomMonitor()
	if !c.monitors[name].running() {
		return
	}
	timeout := time.Minute + time.Duration(len(c.abandonedTimeouts))*time.Second // unique to this request
	c.abandonedTimeouts = append(c.abandonedTimeouts, protocol.Duration(timeout))
	resp := c.http.adminWithStall(func() { c.freeze(name) }, http.MethodPatch, monitorAt(name)+"/v1/config", fmt.Sprintf(`{"request_timeout":%q}`, timeout))
	require.Equal(c.t, noResponse, resp.code())
	c.unfreeze(name)
}

// checkNoLateAdminRequest asserts that no admin request took effect after its sender timed out.
func (c *chaos) checkNoLateAdminRequest() {
	c.t.Helper()
	if timeout := c.http.cluster().Settings.RequestTimeout; slices.Contains(c.abandonedTimeouts, timeout) {
		c.fail("abandoned admin request took effect: request timeout %s", time.Duration(timeout))
	}
}

// removeClones leaves each node with one data directory. The clone may have become the authoritative one, so the map
// must stop depending on both directories before they are removed.
func (c *chaos) removeClones() {
	c.t.Helper()
	c.resetAdminState()
	for host, extra := range c.extraNodes {
		for attempt := 0; !c.mapStatus().Serving; attempt++ {
			require.Less(c.t, attempt, 9, "no data directory of %s restores service: %+v", extra.original, c.http.cluster())
			c.runOnDirectories(extra, host, attempt%3)
			time.Sleep(3 * time.Second)
		}
		c.rejoin() // the map may need the other nodes
		c.eventually("the map no longer needs either data directory of "+extra.original, func() bool {
			c.admin(http.MethodPut, "/v1/nodes/"+extra.original+"/maintenance", `{"on":true}`)
			if c.isRegistered(extra) {
				c.admin(http.MethodDelete, "/v1/nodes/"+extra.name+"?force=true", "")
			}
			time.Sleep(time.Second)
			m := c.mapStatus()
			return m.Serving && !slices.Contains(m.InSync, extra.original) && !slices.Contains(m.InSync, extra.name)
		})
		c.removeExtraNode(host)
		c.eventually(extra.name+" is unregistered", func() bool {
			if !c.isRegistered(extra) {
				return true
			}
			c.admin(http.MethodDelete, "/v1/nodes/"+extra.name+"?force=true", "") // it may have just joined
			return false
		})
		c.crash(extra.original)
		c.wipe(extra.original)
		c.start(extra.original)
	}
	c.resetAdminState()
}

// isRegistered reports whether a clone is registered as a separate node. That happens if the clone has a different name
// and the original has since changed its data directory.
func (c *chaos) isRegistered(extra *extraNode) bool {
	_, ok := c.leaderNodeStatus(extra.name)
	return ok && extra.name != extra.original
}

// runOnDirectories runs a node on both of its data directories or on just one. While both run, the registered one may
// lock out the one that has the authoritative data.
func (c *chaos) runOnDirectories(extra *extraNode, host string, mode int) {
	const original, copied = 1, 2
	switch {
	case mode != copied && !c.nodes[extra.original].running():
		c.start(extra.original)
	case mode == copied && c.nodes[extra.original].running():
		c.crash(extra.original)
	}
	switch {
	case mode != original && !extra.running():
		c.startExtraNode(host)
	case mode == original && extra.running():
		c.crashExtraNode(host)
	}
}
