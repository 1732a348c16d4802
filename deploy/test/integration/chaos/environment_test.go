package chaos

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

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/monitor/failover"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/testkit/memdisk"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/wire"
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
	for host, extra := range c.ExtraNodes {
		if extra.Running() {
			c.Nodes.CrashExtra(host)
		} else {
			c.Nodes.StartExtra(host)
		}
		return
	}
	original := c.randomNode()
	c.Nodes.StartClone(original, c.oneOf(original, "impostor"), c.newHost())
	if c.rng.IntN(2) == 0 {
		time.Sleep(time.Duration(c.rng.Int64N(int64(time.Second))))
		if primary := c.MapStatus().Primary; slices.Contains(c.Nodes.Names(), primary) && c.Nodes.ByName[primary].Running() {
			c.Nodes.Crash(primary)
		}
	}
}

// moveNode restarts a node on another host. The old host keeps its data directory and may boot again.
func (c *chaos) moveNode() {
	if len(c.ExtraNodes) > 0 {
		c.cloneDirectory()
		return
	}
	name := c.randomNode()
	if c.Nodes.ByName[name].Running() {
		c.Nodes.Crash(name)
	}
	c.Nodes.MoveWithClone(name, c.newHost())
	c.Nodes.Start(name)
}

// alterVictimDirectory modifies the victim's data directory while the victim, and possibly every other node, is down.
// The change is applied only if the monitors have seen a commit position beyond the end of the remaining journal.
func (c *chaos) alterVictimDirectory(what string, change func(mem *memdisk.Disk) *memdisk.Disk) {
	c.Net.HealAll()
	c.Network.SetLANLatency()
	reportedCommit := c.maxCommit()
	time.Sleep(200 * time.Millisecond) // wait for a heartbeat to report it
	if c.victim != "" && c.Monitors.Leader() != "" && c.rng.IntN(2) == 0 {
		for _, name := range c.Nodes.Names() {
			if c.Nodes.ByName[name].Running() {
				c.Nodes.Crash(name)
			}
		}
	}
	name := c.crashVictim()
	if name == "" {
		return
	}
	altered := change(c.Nodes.ByName[name].Mem.Copy())
	if c.journalEnd(altered).Compare(reportedCommit) >= 0 {
		return
	}
	c.Logs.LogAction(name + " " + what)
	c.victim = ""
	c.Nodes.ByName[name] = framework.NewNode(altered)
	c.Nodes.Start(name)
	time.Sleep(2 * time.Second)
}

// maxCommit returns the highest commit position among the nodes that are sending heartbeats to the leader.
func (c *chaos) maxCommit() (highest protocol.Position) {
	for _, n := range c.HTTP.Cluster().Nodes {
		hb, err := c.HTTP.Heartbeat(n.Name)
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
	for _, other := range c.Network.Hosts() {
		if other != framework.ClientHost {
			c.Net.CutBoth(host, other)
		}
	}
	c.ExtraNodes[host] = &framework.ExtraNode{Node: framework.NewNode(mem.Copy()), Original: "", Name: host}
	c.Nodes.StartExtra(host)
	time.Sleep(100 * time.Millisecond)
	if hb, err := c.HTTP.Heartbeat(host); err == nil && len(hb.Maps) == 1 {
		end = hb.Maps[0].Position
	}
	c.Nodes.RemoveExtra(host)
	return end
}

// restoreBackup restarts the victim from a disk backup, either in place or on another host.
func (c *chaos) restoreBackup() {
	name := c.victim
	if name == "" || c.rng.IntN(2) == 0 {
		c.alterVictimDirectory("returns from a backup", func(*memdisk.Disk) *memdisk.Disk { return c.backup.Copy() })
		return
	}
	if len(c.ExtraNodes) == 0 {
		if c.Nodes.ByName[name].Running() {
			c.Nodes.Crash(name)
		}
		c.Nodes.MoveWithClone(name, c.newHost())
		c.Nodes.Restore(name, c.backup)
		c.Nodes.Start(name)
	}
}

func (c *chaos) loseFile() {
	c.alterVictimDirectory("returns without a file", func(mem *memdisk.Disk) *memdisk.Disk {
		if all := framework.ListFiles(c.T, mem, "/data"); len(all) > 0 {
			lost := all[len(all)-1-c.rng.IntN(min(len(all), 8))]
			c.Logs.LogAction("lost: " + lost)
			require.NoError(c.T, mem.Remove("lose", lost))
		}
		return mem
	})
}

// corruptFile injects a random storage fault into a journal file or the accepted epochs.
func (c *chaos) corruptFile(mem *memdisk.Disk) {
	all := append(framework.ListFiles(c.T, mem, "/data/maps"), "/data/accepted.json")
	file, fault := all[c.rng.IntN(len(all))], framework.StorageFaults[c.rng.IntN(len(framework.StorageFaults))]
	content, _ := disk.ReadFile(mem, "corrupt", file)
	older, _ := disk.ReadFile(c.backup, "corrupt", file)
	used := len(bytes.TrimRight(content, "\x00"))
	if used > 0 && (older != nil || fault.Name != framework.OlderCopy.Name) {
		c.Logs.LogAction(fault.Name + " in " + file)
		_ = fault.Inject(mem, file, c.rng.IntN(used), older) // A running node may have deleted the file.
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
	c.WaitHealthy()
	c.Logs.LogAction(name + " has a corrupt disk")
	c.corruptFile(c.Nodes.ByName[name].Mem)
	time.Sleep(3 * framework.ScrubInterval)
	c.Eventually("the repair is complete", func() bool { return len(c.Disks.RepairsAndFailures()) == 0 })
}

// corruptStopped restarts the victim, and possibly every other node, after corrupting one of the victim's files.
func (c *chaos) corruptStopped() {
	c.alterVictimDirectory("returns with a corrupt file", func(mem *memdisk.Disk) *memdisk.Disk {
		c.corruptFile(mem)
		return mem
	})
}

// failOnce makes one disk operation fail on the victim, during or soon after its next start. The fault is canceled if
// the victim becomes the only replica.
func (c *chaos) failOnce() {
	name := c.crashVictim()
	if name == "" {
		return
	}
	c.Logs.LogAction(name + " has a disk that fails once")
	c.victim = ""
	disk, operation := c.Nodes.ByName[name].Disk, framework.DiskOperations[c.rng.IntN(len(framework.DiskOperations))]
	disk.Fail(operation, 1+c.rng.IntN(5), syscall.EIO)
	c.Nodes.Start(name)
	c.background.Go(func() {
		for start := time.Now(); time.Since(start) < chaosRoundDuration; { // repair heals it at the end of the round
			if hb, err := c.HTTP.Heartbeat(name); err == nil && len(hb.Maps) > 0 && hb.Maps[0].State == protocol.StatePrimaryAlone {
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
		c.Disks.FillAll()
	} else {
		c.Disks.FreeAll()
	}
}

// makeRandomDiskReadOnly makes a node's disk read-only until the end of the round.
func (c *chaos) makeRandomDiskReadOnly() { c.Disks.MakeReadOnly(c.randomNode()) }

// failMonitorLog makes a monitor's Raft log read-only until the monitor restarts or the round ends.
func (c *chaos) failMonitorLog() {
	name := c.randomMonitor()
	c.Logs.LogAction("the log of " + name + " turns read-only")
	c.LogDisks[name].ReadOnly.Store(true)
}

// loseRaftLog restarts a monitor with its identity intact but its Raft log missing or outdated. It requires all
// other monitors to be voters.
func (c *chaos) loseRaftLog() {
	name := c.randomMonitor()
	if len(c.Monitors.ByName) == 1 || c.removeMonitors || slices.ContainsFunc(c.Monitors.Names(), func(n string) bool { return !c.Monitors.Ready(n) }) {
		return
	}
	time.Sleep(3 * time.Second) // let the monitors exchange their log positions
	c.Monitors.Crash(name)
	_, err := os.Stat(c.Monitors.DataDir(name) + ".copy")
	switch {
	case c.rng.IntN(2) == 0:
		c.Monitors.RemoveFiles(name, "registry.db")
	case err != nil:
		c.Monitors.Copy(name)
	default:
		c.Monitors.Restore(name)
	}
	c.Monitors.Start(name)
}

// moveMonitor restarts one of several monitors at a new address.
func (c *chaos) moveMonitor() {
	if name := c.randomMonitor(); len(c.Monitors.ByName) > 1 && c.Monitors.Ready(name) {
		c.Monitors.Crash(name)
		c.Nodes.MoveTo(name, c.newHost())
		c.Monitors.Start(name)
	}
}

// moveMonitors restarts all monitors at new addresses, and then restarts the nodes one by one with those addresses.
func (c *chaos) moveMonitors() {
	for _, name := range c.Monitors.Names() {
		c.Monitors.Crash(name)
		c.Nodes.MoveTo(name, c.newHost())
	}
	for _, name := range c.Monitors.Names() {
		c.Monitors.Start(name)
	}
	for _, name := range c.Nodes.Names() {
		c.restart(name)
	}
}

func (c *chaos) injectDNSFault() {
	c.Logs.LogAction("the resolver changes")
	c.Net.SetResolver([]memnet.Resolver{memnet.ResolverResponds, memnet.ResolverFails, memnet.ResolverHangs}[c.rng.IntN(3)])
}

// sendLateAdminRequest freezes a monitor as an admin request is sent to it, until the sender has timed out.
func (c *chaos) sendLateAdminRequest() {
	name := c.randomMonitor()
	if !c.Monitors.ByName[name].Running() {
		return
	}
	timeout := time.Minute + time.Duration(len(c.abandonedTimeouts))*time.Second // unique to this request
	c.abandonedTimeouts = append(c.abandonedTimeouts, protocol.Duration(timeout))
	resp := c.HTTP.AdminWithStall(
		func() { c.Freeze(name) },
		http.MethodPatch,
		framework.MonitorAt(name)+"/v1/config",
		fmt.Sprintf(`{"request_timeout":%q}`, timeout),
	)
	require.Equal(c.T, framework.NoResponse, resp.Code())
	c.Unfreeze(name)
}

// checkNoLateAdminRequest asserts that no admin request took effect after its sender timed out.
func (c *chaos) checkNoLateAdminRequest() {
	c.T.Helper()
	if timeout := c.HTTP.Cluster().Settings.RequestTimeout; slices.Contains(c.abandonedTimeouts, timeout) {
		c.fail("abandoned admin request took effect: request timeout %s", time.Duration(timeout))
	}
}

// removeClones leaves each node with one data directory. The clone may have become the authoritative one, so the map
// must stop depending on both directories before they are removed.
func (c *chaos) removeClones() {
	c.T.Helper()
	c.resetAdminState()
	for host, extra := range c.ExtraNodes {
		for attempt := 0; !c.MapStatus().Serving; attempt++ {
			require.Less(c.T, attempt, 9, "no data directory of %s restores service: %+v", extra.Original, c.HTTP.Cluster())
			c.runOnDirectories(extra, host, attempt%3)
			time.Sleep(3 * time.Second)
		}
		c.rejoin() // the map may need the other nodes
		c.Eventually("the map no longer needs either data directory of "+extra.Original, func() bool {
			c.Admin.Send(http.MethodPut, "/v1/nodes/"+extra.Original+"/maintenance", `{"on":true}`)
			if c.isRegistered(extra) {
				c.Admin.Send(http.MethodDelete, "/v1/nodes/"+extra.Name+"?force=true", "")
			}
			time.Sleep(time.Second)
			m := c.MapStatus()
			return m.Serving && !slices.Contains(m.InSync, extra.Original) && !slices.Contains(m.InSync, extra.Name)
		})
		c.Nodes.RemoveExtra(host)
		c.Eventually(extra.Name+" is unregistered", func() bool {
			if !c.isRegistered(extra) {
				return true
			}
			c.Admin.Send(http.MethodDelete, "/v1/nodes/"+extra.Name+"?force=true", "") // it may have just joined
			return false
		})
		c.Nodes.Crash(extra.Original)
		c.Nodes.Wipe(extra.Original)
		c.Nodes.Start(extra.Original)
	}
	c.resetAdminState()
}

// isRegistered reports whether a clone is registered as a separate node. That happens if the clone has a different name
// and the original has since changed its data directory.
func (c *chaos) isRegistered(extra *framework.ExtraNode) bool {
	_, ok := c.leaderNodeStatus(extra.Name)
	return ok && extra.Name != extra.Original
}

// runOnDirectories runs a node on both of its data directories or on just one. While both run, the registered one may
// lock out the one that has the authoritative data.
func (c *chaos) runOnDirectories(extra *framework.ExtraNode, host string, mode int) {
	const original, copied = 1, 2
	switch {
	case mode != copied && !c.Nodes.ByName[extra.Original].Running():
		c.Nodes.Start(extra.Original)
	case mode == copied && c.Nodes.ByName[extra.Original].Running():
		c.Nodes.Crash(extra.Original)
	}
	switch {
	case mode != original && !extra.Running():
		c.Nodes.StartExtra(host)
	case mode == original && extra.Running():
		c.Nodes.CrashExtra(host)
	}
}

// hangLeaderDisk temporarily hangs the leader's disk, and sometimes another monitor's. It may also crash the primary.
func (c *chaos) hangLeaderDisk() {
	names := []string{c.randomMonitor()}
	if leader := c.Monitors.Leader(); leader != "" {
		names = append(names[:c.rng.IntN(2)], leader)
	}
	primary := c.MapStatus().Primary
	c.Disks.SlowLogs(framework.HungLatency, names...)
	if n := c.Nodes.ByName[primary]; n != nil && n.Running() && c.rng.IntN(2) == 0 {
		c.Nodes.Crash(primary)
	}
	length := time.Duration(c.rng.Int64N(int64(5 * time.Second)))
	for _, name := range names {
		disk := c.LogDisks[name]
		c.background.Go(func() {
			time.Sleep(length)
			disk.Latency.Store(0)
		})
	}
}

// addMonitorWhileVoterDown tries to add a new monitor while a voter is down, which must always fail.
func (c *chaos) addMonitorWhileVoterDown() {
	if len(c.Monitors.ByName) == 1 || c.removeMonitors {
		return
	}
	down := c.randomMonitor()
	if c.Monitors.ByName[down].Running() {
		c.Monitors.Crash(down)
	}
	c.Monitors.Start(framework.NewMonitor)
	if resp := c.HTTP.Send(
		http.MethodPost,
		framework.MonitorAt(c.randomMonitor())+wire.PathMonitors,
		c.Admin.AddMonitorBody(framework.NewMonitor),
	); resp.Code() == "" {
		c.fail("%s was added while %s was down", framework.NewMonitor, down)
	}
	c.Monitors.Crash(framework.NewMonitor)
	c.Monitors.Wipe(framework.NewMonitor)
	delete(c.Monitors.ByName, framework.NewMonitor)
}

// closePrimaryPort blocks the primary's port for a random duration, ranging from too short for a failover to longer
// than the request timeout.
func (c *chaos) closePrimaryPort() {
	if primary := c.MapStatus().Primary; slices.Contains(c.Nodes.Names(), primary) {
		open, duration := c.Network.ClosePort(primary), time.Duration(c.rng.Int64N(int64(7*time.Second)))
		c.background.Go(func() {
			time.Sleep(duration)
			open()
			time.Sleep(2 * failover.ReachabilityInterval) // The next reachability check clears the problem from the status.
		})
	}
}

// injectBurst saturates the links between the nodes.
func (c *chaos) injectBurst() {
	c.Network.LimitBandwidth(250_000 << c.rng.IntN(3))
	via, writers := framework.MonitorAt(c.randomMonitor()), 2+c.rng.IntN(8)
	c.background.Go(func() { c.Clients.WriteBurst(via, writers, 30_000, 300*time.Millisecond) })
}

// restoreStaleRegistry restores all monitors from older copies of their disks, and then restarts them again.
func (c *chaos) restoreStaleRegistry() {
	c.Monitors.CopyRegistry()
	c.Monitors.RestartAll(c.Monitors.Restore)
	c.Monitors.AwaitStaleRegistry()
	c.Monitors.RestartAll(nil)
	c.Monitors.AwaitStaleRegistry()
}
