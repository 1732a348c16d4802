package observability

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/wire"
)

// predictedFault is a test case of [TestPredictions].
type predictedFault struct {
	name        string
	targets     processKinds
	inject      func(c *framework.Cluster, name string) // receives the process name; the fault is never healed
	settleTime  time.Duration                           // 0 means SettleDelay
	wantProblem string                                  // if set, text that some status must list as a problem
	// unhealthy is set if the health check must exit nonzero for every process.
	unhealthy bool
	// secret enables the cluster secret.
	secret bool
	// plaintext is set if encryption changes the symptoms, so that the case cannot run with SecretVariable.
	plaintext bool
	// lateHeartbeats is set if the process's heartbeats are so delayed that the monitor prefers any other standby.
	lateHeartbeats bool
	// restarts is set if the process is restarted before the failover, provided that every status is healthy.
	restarts  bool
	headlines []headline // see [predictedFault.withHeadline]
}

// monitorProbeDelay is long enough for a monitor to run a read-only disk check and for its peers to learn the result.
const monitorProbeDelay = 4 * time.Second

// idleDiskDetectionDelay is long enough for an idle cluster to detect a disk fault that only a write reveals: one
// minute until the next generation increment, plus time to react.
const idleDiskDetectionDelay = time.Minute + framework.QuickSettleDelay

// predictedFaults returns the cases of [TestPredictions]. Add one for each new kind of fault.
func predictedFaults() []predictedFault {
	type inject = func(c *framework.Cluster, name string)
	row := func(name string, targets processKinds, do inject) predictedFault {
		return predictedFault{name: name, targets: targets, inject: do}
	}
	quickFault := func(name string, targets processKinds, do inject) predictedFault {
		return predictedFault{name: name, targets: targets, inject: do, settleTime: framework.QuickSettleDelay}
	}
	// Only the probes of new connections reveal such a fault at a follower.
	probedRow := func(name string, targets processKinds, do inject) predictedFault {
		return predictedFault{name: name, targets: targets, inject: do, settleTime: blockedPortDelay}
	}
	linkRow := func(name string, targets processKinds, do inject) predictedFault {
		return predictedFault{name: name, targets: targets, inject: do, restarts: true}
	}
	blockedRow := func(name string, targets processKinds, others func(*framework.Cluster) []string, isInbound bool) predictedFault {
		block := func(n *memnet.Net, target, other string) {
			if isInbound {
				target, other = other, target
			}
			n.FilterFrom(target, other, true)
		}
		return predictedFault{
			name: name, targets: targets, inject: networkFault(others, block), settleTime: blockedPortDelay,
			wantProblem: "Open TCP port", unhealthy: true,
		}
	}
	withProblem := func(name string, targets processKinds, do inject, settle time.Duration, text string) predictedFault {
		return predictedFault{name: name, targets: targets, inject: do, settleTime: settle, wantProblem: text}
	}
	return []predictedFault{
		quickFault("no fault", targetCurrentLeader, func(*framework.Cluster, string) {}),

		// Processes and machines.
		quickFault("crashed", targetAll|targetSpare, framework.CrashProcess).
			withHeadline(targetNodes|targetSpare, diagnose.NodeDown).
			withHeadline(targetOnlyMonitor, diagnose.MonitorsUnreachable).withHeadline(targetReplicatedMonitors, diagnose.MonitorDown),
		quickFault("stopped", targetAll, framework.StopProcess).
			withHeadline(targetNodes, diagnose.NodeDown).
			withHeadline(targetOnlyMonitor, diagnose.MonitorsUnreachable).withHeadline(targetReplicatedMonitors, diagnose.MonitorDown),
		row("frozen", targetAll, (*framework.Cluster).Freeze).
			withHeadline(targetPrimary|targetStandby, diagnose.NodeDown).
			withHeadline(targetOnlyMonitor, diagnose.MonitorsUnreachable).withHeadline(targetReplicatedMonitors, diagnose.MonitorDown),
		quickFault("power loss", targetNodes, powerOffNode).withHeadline(targetPrimary|targetStandby, diagnose.NodeDown),
		quickFault("restarted", targetAll, framework.WhileDown(func(*framework.Cluster, string) {})),
		quickFault("moved", targetAll, framework.WhileDown(func(c *framework.Cluster, name string) { c.Nodes.MoveTo(name, framework.OtherHost) })),
		quickFault("moved from a dead machine", targetNodes, moveFromDeadMachine).
			withHeadline(targetPrimary|targetStandby, diagnose.NodeDown),
		quickFault("moved, and the old host returns", targetNodes, moveAndStartBoth).
			withHeadline(targetNodes, diagnose.NodeRejected),
		quickFault("copied", targetNodes, func(c *framework.Cluster, name string) { c.Nodes.StartClone(name, name, framework.OtherHost) }).
			withHeadline(targetNodes, diagnose.NodeRejected),
		quickFault("cloned under another name", targetNodes, func(c *framework.Cluster, n string) { c.Nodes.StartClone(n, "other", framework.OtherHost) }),
		quickFault("all monitors down", targetLeader, everyMonitor(crashMonitor)).
			withHeadline(targetLeader, diagnose.MonitorsUnreachable),
		quickFault("all monitors moved", targetLeader, moveAllMonitors),

		// Data directories.
		quickFault("empty disk", targetNodes, framework.WhileDown(wipeNode)),
		quickFault("stale data directory", targetNodes, restartFromBackup),
		quickFault("file lost", targetNodes, framework.WhileDown(loseLastFile)),
		quickFault("journal corrupt", targetNodes, framework.WhileDown(func(c *framework.Cluster, n string) { c.Disks.MarkJournalCorrupt(n, protocol.DefaultMap) })),
		quickFault("last record corrupt", targetNodes, framework.WhileDown(framework.CorruptLastRecord)),
		withProblem("repair fails", targetStandby, framework.CorruptAndBlockRepair, time.Minute+framework.SettleDelay, "is repairing").
			withHeadline(targetStandby, diagnose.JournalRepairing),
		quickFault("directory renamed", targetNodes, renameDataDir).withHeadline(targetNodes, diagnose.NodeDown),
		quickFault("empty disk", targetMonitors, framework.WhileDown(wipeMonitor)).withHeadline(targetOnlyMonitor, diagnose.RegistryLost),
		quickFault("log lost", targetMonitors, framework.WhileDown(func(c *framework.Cluster, name string) { c.Monitors.RemoveFiles(name, "registry.db") })).
			withHeadline(targetOnlyMonitor, diagnose.RegistryLost),
		quickFault("stale registry", targetMonitors, restartMonitorFromBackup).
			withHeadline(targetOnlyMonitor, diagnose.RegistryStale),
		quickFault("registry lost", targetLeader, func(c *framework.Cluster, _ string) { c.Monitors.LoseRegistry() }).
			withHeadline(targetLeader, diagnose.RegistryLost),
		withProblem("directory renamed", targetMonitors, renameMonitorDataDir, monitorProbeDelay, "deleted, renamed or replaced").
			withHeadline(targetMonitors, diagnose.DiskFailed),
		quickFault("stale registry", targetCurrentLeader, staleRegistryFault(0)).withHeadline(targetCurrentLeader, diagnose.RegistryStale),
		quickFault("stale registry after many restarts", targetOnlyMonitor, staleRegistryFault(registry.MaxGenerations+2)).
			withHeadline(targetCurrentLeader, diagnose.RegistryStale),
		quickFault("with an empty standby", targetAsyncStandby, wipeFault((*framework.Cluster).Standbys)),
		quickFault("with an empty primary", targetAsyncStandby, wipeFault(primaryAsList)),
		quickFault("with only empty nodes", targetAsyncStandby, wipeFault(func(c *framework.Cluster) []string { return c.MapStatus().InSync })).
			withSharedHeadline(targetAsyncStandby, diagnose.NodeDataMissing),

		// Disks.
		withProblem("read-only", targetNodes|targetSpare, makeReadOnlyAndProbe, framework.QuickSettleDelay, syscall.EROFS.Error()).
			withHeadline(targetNodes|targetSpare, diagnose.DiskFailed),
		withProblem("read-only", targetMonitors, makeReadOnly, monitorProbeDelay, "has a failed disk").
			withHeadline(targetMonitors, diagnose.DiskFailed),
		withProblem("all nodes read-only", targetCurrentLeader, everyNode(makeReadOnlyAndProbe), framework.QuickSettleDelay, syscall.EROFS.Error()).
			withSharedHeadline(targetCurrentLeader, diagnose.DiskFailed),
		withProblem("all monitors read-only", targetLeader, everyMonitor(makeReadOnly), monitorProbeDelay, "has a failed disk").
			withSharedHeadline(targetLeader, diagnose.DiskFailed),
		withProblem("writes fail", targetAll, breakDisk, idleDiskDetectionDelay, syscall.EIO.Error()).
			withHeadline(targetAll, diagnose.DiskFailed),
		quickFault("probe lacks descriptors", targetNodes, denyProbeDescriptors),
		quickFault("one sync fails", targetNodes, failOneSync).withHeadline(targetNodes, diagnose.NodeDown),
		quickFault("segment allocation fails", targetNodes, failingOperation(framework.AllocateOperation, syscall.ENOSPC)).
			withOptionalHeadline(targetNodes, diagnose.DiskFull),
		quickFault("full", targetNodes, fillDisk).withOptionalHeadline(targetNodes, diagnose.DiskFull),
		withProblem("full copy-on-write disk", targetNodes, fillCopyOnWriteDisk, idleDiskDetectionDelay, "").
			withHeadline(targetNodes, diagnose.DiskFull),
		quickFault("all disks full", targetCurrentLeader, everyNode(fillDisk)).withOptionalHeadline(targetCurrentLeader, diagnose.DiskFull),
		quickFault("all disks and journals full", targetCurrentLeader, fillJournals).withSharedHeadline(targetCurrentLeader, diagnose.DiskFull),
		withProblem("disk hangs", targetNodes, stallDisk, idleDiskDetectionDelay, "").withHeadline(targetNodes, diagnose.DiskSlow),
		withProblem("disk hangs", targetMonitors, hangLog, idleDiskDetectionDelay, "disk").withHeadline(targetMonitors, diagnose.DiskSlow),
		withProblem("all monitors' disks hang", targetLeader, everyMonitor(hangLog), idleDiskDetectionDelay, "disk").
			withSharedHeadline(targetLeader, diagnose.DiskSlow),
		quickFault("disk slow", targetNodes, slowDownDisk),

		// The network.
		row("isolated", targetAll|targetSpare, networkFault(processNames, (*memnet.Net).CutBoth)).
			withHeadline(targetPrimary|targetStandby|targetSpare, diagnose.NodeDown).
			withSharedHeadline(targetOnlyMonitor, diagnose.NodeDown).withHeadline(targetReplicatedMonitors, diagnose.MonitorDown),
		probedRow("partitioned from the nodes", targetAll, networkFault(nodeNames, (*memnet.Net).CutBoth)).
			withHeadline(targetReplicatedMonitors, diagnose.ConnectionsBlocked).withOptionalHeadline(targetAsyncStandby, diagnose.ReplicationFailing).
			withSharedHeadline(targetOnlyMonitor, diagnose.NodeDown).withSharedHeadline(targetPrimary|targetStandby, diagnose.ReplicationFailing),
		row("partitioned from the monitors", targetAll&^targetOnlyMonitor, networkFault(monitorNames, (*memnet.Net).CutBoth)).
			withHeadline(targetPrimary|targetStandby, diagnose.NodeDown).withHeadline(targetReplicatedMonitors, diagnose.MonitorDown),
		probedRow("partitioned from the primary", targetAll&^targetPrimary, networkFault(primaryAsList, (*memnet.Net).CutBoth)).
			withHeadline(targetReplicatedMonitors, diagnose.ConnectionsBlocked).withOptionalHeadline(targetAsyncStandby, diagnose.ReplicationFailing).
			withSharedHeadline(targetOnlyMonitor, diagnose.NodeDown).withHeadline(targetStandby, diagnose.ReplicationFailing),
		probedRow("partitioned from the standby", targetMonitors, networkFault((*framework.Cluster).Standbys, (*memnet.Net).CutBoth)).
			withHeadline(targetFollower, diagnose.ConnectionsBlocked).
			withSharedHeadline(targetCurrentLeader, diagnose.NodeDown),
		probedRow("sends nothing to nodes", targetAll, networkFault(nodeNames, (*memnet.Net).Cut)).
			withHeadline(targetReplicatedMonitors, diagnose.ConnectionsBlocked).withOptionalHeadline(targetAsyncStandby, diagnose.ReplicationFailing).
			withSharedHeadline(targetOnlyMonitor, diagnose.NodeDown).withSharedHeadline(targetPrimary|targetStandby, diagnose.ReplicationFailing),
		row("sends nothing to monitors", targetAll&^targetOnlyMonitor, networkFault(monitorNames, (*memnet.Net).Cut)).
			withHeadline(targetPrimary|targetStandby, diagnose.NodeDown).withHeadline(targetReplicatedMonitors, diagnose.MonitorDown),
		linkRow("connections reset", targetAll, networkFault(processNames, (*memnet.Net).Reset)),
		linkRow("connections forgotten", targetAll, networkFault(processNames, (*memnet.Net).DropConnState)),
		predictedFault{
			name: "no new connections", targets: targetAll, settleTime: blockedPortDelay, restarts: true,
			inject: func(c *framework.Cluster, name string) { c.Net.Filter(name, true) },
		}.withHeadline(targetPrimary|targetStandby, diagnose.NodePortBlocked).withHeadline(targetOnlyMonitor, diagnose.MonitorsUnreachable).
			withHeadline(targetReplicatedMonitors, diagnose.ConnectionsBlocked),
		row("port drops everything", targetAll|targetSpare, func(c *framework.Cluster, name string) { c.Network.ClosePort(name) }).
			withHeadline(targetPrimary|targetStandby|targetSpare, diagnose.NodePortBlocked).
			withHeadline(targetOnlyMonitor, diagnose.MonitorsUnreachable).withHeadline(targetReplicatedMonitors, diagnose.MonitorDown),
		predictedFault{name: "slow link", targets: targetAll, inject: slowLinks, lateHeartbeats: true}.
			withHeadline(targetLeader, diagnose.MonitorDown),
		predictedFault{
			name: "large packets lost", targets: targetAll, inject: linkFault(memnet.Link{MTU: 1300}), plaintext: true,
		}.withOptionalHeadline(targetNodes, diagnose.ReplicationFailing),
		predictedFault{ // Established connections keep working, but a TLS handshake exceeds the MTU.
			name: "large packets lost, with encryption", targets: targetMonitors, inject: linkFault(memnet.Link{MTU: 1300}),
			wantProblem: "New connections time out", secret: true, settleTime: blockedPortDelay,
		}.withHeadline(targetCurrentLeader, diagnose.MonitorLinkSlow).withSharedHeadline(targetFollower, diagnose.ConnectionsBlocked),
		probedRow("resolver fails", targetCurrentLeader, func(c *framework.Cluster, _ string) { c.Net.SetResolver(memnet.ResolverFails) }).
			withSharedHeadline(targetOnlyMonitor, diagnose.PartialPartition).withSharedHeadline(targetLeader, diagnose.ConnectionsBlocked),
		probedRow("resolver times out", targetCurrentLeader, func(c *framework.Cluster, _ string) { c.Net.SetResolver(memnet.ResolverHangs) }).
			withSharedHeadline(targetOnlyMonitor, diagnose.PartialPartition).withSharedHeadline(targetLeader, diagnose.ConnectionsBlocked),
		predictedFault{
			name: "certificate expired", targets: targetAll, inject: framework.WhileDown(useExpiringCertificate),
			wantProblem: "expired on", unhealthy: true, secret: true,
		}.withHeadline(targetAll, diagnose.CertExpired),

		// Operators.
		row("down while another is replaced", targetReplicatedMonitors, missReplacement).
			withSharedHeadline(targetReplicatedMonitors, diagnose.MonitorDown),
		row("replaced, and another is down", targetReplicatedMonitors, replaceAndLoseAnother).
			withSharedHeadline(targetReplicatedMonitors, diagnose.MonitorDown),
		quickFault("maintenance", targetNodes, func(c *framework.Cluster, name string) { c.Admin.SetMaintenance(name, true) }).
			withHeadline(targetNodes, diagnose.NodeMaintenance),
		quickFault("removed", targetNodes, func(c *framework.Cluster, name string) { c.Admin.RemoveNode(name + "?force=true") }).
			withOptionalHeadline(targetNodes, diagnose.NodeRemoved),
		quickFault("priority 0", targetPrimary|targetStandby, framework.WhileDown(requireNoPromotion)).
			withOptionalHeadline(targetPrimary|targetStandby, diagnose.PriorityZero),
		quickFault("failover paused", targetCurrentLeader, func(c *framework.Cluster, _ string) { c.Admin.PauseFailover(true) }).
			withHeadline(targetCurrentLeader, diagnose.FailoverPaused),
		quickFault("late admin request", targetCurrentLeader, sendExpiredPauseRequest),
		withProblem("name taken during a freeze", targetNodes|targetSpare, framework.ReplaceDuringFreeze, framework.QuickSettleDelay, "another name").
			withHeadline(targetNodes|targetSpare, diagnose.NodeRejected),
		// TLS handshakes fail in both directions, as if every firewall lacked a rule for this node, so the status lists each
		// machine's port. The node's own comes first only if it prevents a failover, which a second standby keeps possible.
		predictedFault{
			name: "large packets lost at a node, with encryption", targets: targetNodes, inject: linkFault(memnet.Link{MTU: 1300}), secret: true,
			settleTime: blockedPortDelay,
		}.withSharedHeadline(targetOneOfTwoStandbys, diagnose.ConnectionsBlocked).withHeadline(targetPrimary|targetStandby, diagnose.NodePortBlocked).
			withOptionalHeadline(targetAsyncStandby, diagnose.ReplicationFailing),

		// Slow flushes.
		withProblem("slow flushes", targetNodes, framework.SlowFlushes(framework.SlowFlush), framework.SlowDiskDetectionDelay, "about 150 ms").
			withHeadline(targetNodes, diagnose.DiskSlow),
		withProblem("slow flushes on all nodes", targetCurrentLeader, everyNode(framework.SlowFlushes(framework.SlowFlush)),
			framework.SlowDiskDetectionDelay, "writes wait for it. Check the disk.").
			withSharedHeadline(targetCurrentLeader, diagnose.DiskSlow),
		withProblem("20 ms flushes", targetPrimary|targetStandby, framework.SlowFlushes(20*time.Millisecond),
			framework.SlowDiskDetectionDelay, ""),
		withProblem("one slow flush", targetPrimary|targetStandby, framework.DelayOneFlush, framework.SlowDiskDetectionDelay, ""),

		// Faults that established connections and small writes hide. See also [TestPredictions_BlockedPort].
		blockedRow("no new connections from monitors", targetReplicatedMonitors, monitorNames, true).
			withHeadline(targetReplicatedMonitors, diagnose.ConnectionsBlocked),
		blockedRow("no new connections from nodes", targetReplicatedMonitors, nodeNames, true).
			withHeadline(targetReplicatedMonitors, diagnose.ConnectionsBlocked),
		blockedRow("no new connections to monitors", targetPrimary|targetStandby|targetReplicatedMonitors, monitorNames, false).
			withSharedHeadline(targetAll, diagnose.ConnectionsBlocked),
		blockedRow("no new connections to nodes", targetFollower, nodeNames, false).
			withSharedHeadline(targetFollower, diagnose.ConnectionsBlocked),
		predictedFault{name: "only large writes fail", targets: targetCurrentLeader, inject: failLargeWrites, unhealthy: true}.
			withSharedHeadline(targetCurrentLeader, diagnose.DiskFull),
		row("boots alone", targetReplicatedMonitors, bootAlone).withHeadline(targetReplicatedMonitors, diagnose.ClusterUnknown),
	}
}

// networkFault returns a fault that affects the links between a process and each of others.
func networkFault(others func(*framework.Cluster) []string, inject func(n *memnet.Net, from, to string)) func(*framework.Cluster, string) {
	return func(c *framework.Cluster, name string) {
		for _, other := range others(c) {
			if other != name {
				inject(c.Net, name, other)
			}
		}
	}
}

// linkFault returns a fault that applies l between a process and all others.
func linkFault(l memnet.Link) func(*framework.Cluster, string) {
	return networkFault(processNames, func(n *memnet.Net, a, b string) {
		n.SetLink(a, b, l)
		n.SetLink(b, a, l)
	})
}

// slowLinks gives a process's links a round trip of 200 ms, or 400 ms for the leader of several monitors. At 200 ms, the
// leader would lose Raft's lease of 250 ms by chance and often be elected again, so the status would depend on when it is
// read. At 400 ms, another monitor replaces it.
func slowLinks(c *framework.Cluster, name string) {
	delay := 100 * time.Millisecond
	if len(c.Monitors.Names()) > 1 && name == c.Monitors.Leader() {
		delay *= 2
	}
	linkFault(memnet.Link{Delay: delay})(c, name)
}

// failingOperation returns a fault that makes a node's disk operation always fail with err.
func failingOperation(operation string, err error) func(*framework.Cluster, string) {
	return func(c *framework.Cluster, name string) { c.Nodes.ByName[name].Disk.FailAlways(operation, err) }
}

// everyNode applies fault to all nodes. everyMonitor does the same for monitors.
func everyNode(fault func(*framework.Cluster, string)) func(*framework.Cluster, string) {
	return faultOnEach(nodeNames, fault)
}

func everyMonitor(fault func(*framework.Cluster, string)) func(*framework.Cluster, string) {
	return faultOnEach(monitorNames, fault)
}

func faultOnEach(names func(*framework.Cluster) []string, fault func(*framework.Cluster, string)) func(*framework.Cluster, string) {
	return func(c *framework.Cluster, _ string) {
		for _, name := range names(c) {
			fault(c, name)
		}
	}
}

func processNames(c *framework.Cluster) []string {
	return slices.Concat(c.Nodes.Names(), c.Monitors.Names())
}

func primaryAsList(c *framework.Cluster) []string { return []string{c.MapStatus().Primary} }

func moveFromDeadMachine(c *framework.Cluster, name string) {
	c.Nodes.PowerOff(name)
	c.Nodes.MoveTo(name, framework.OtherHost)
	c.Nodes.Start(name)
}

func moveAndStartBoth(c *framework.Cluster, name string) {
	framework.WhileDown(func(c *framework.Cluster, name string) { c.Nodes.MoveWithClone(name, framework.OtherHost) })(c, name)
	time.Sleep(time.Second)
	c.Nodes.StartExtra(name)
}

// moveAllMonitors moves all monitors to addresses that the nodes do not know.
func moveAllMonitors(c *framework.Cluster, _ string) {
	for _, name := range c.Monitors.Names() {
		c.Monitors.Crash(name)
		c.Nodes.MoveTo(name, framework.OtherHost+"-"+name)
	}
	for _, name := range c.Monitors.Names() {
		c.Monitors.Start(name)
	}
}

func restartFromBackup(c *framework.Cluster, name string) {
	backup := c.Nodes.ByName[name].Mem.Copy()
	c.Clients.MustPut("newer", "v")
	time.Sleep(200 * time.Millisecond) // Wait for a heartbeat to report the commit.
	framework.WhileDown(func(c *framework.Cluster, name string) { c.Nodes.Restore(name, backup) })(c, name)
}

func restartMonitorFromBackup(c *framework.Cluster, name string) {
	framework.WhileDown(copyMonitor)(c, name)
	time.Sleep(3 * time.Second) // Let the peers see a newer log, and the nodes a newer generation.
	framework.WhileDown(restoreMonitor)(c, name)
}

// loseLastFile removes a node's last journal file, if it has any.
func loseLastFile(c *framework.Cluster, name string) {
	mem := c.Nodes.ByName[name].Mem
	if all := framework.ListFiles(c.T, mem, "/data/maps"); len(all) > 0 {
		require.NoError(c.T, mem.Remove("lose", all[len(all)-1]))
	}
}

func renameMonitorDataDir(c *framework.Cluster, name string) {
	require.NoError(c.T, os.Rename(c.Monitors.DataDir(name), c.Monitors.DataDir(name)+".gone"))
}

// makeReadOnlyAndProbe makes a disk read-only and waits for a disk probe. An earlier write would make the node exit,
// leaving the cause only in its log.
func makeReadOnlyAndProbe(c *framework.Cluster, name string) {
	c.Disks.MakeReadOnly(name)
	time.Sleep(1200 * time.Millisecond)
}

func denyProbeDescriptors(c *framework.Cluster, name string) {
	c.Nodes.ByName[name].Disk.FailAlways("disk check", syscall.EMFILE)
	c.Nodes.ByName[name].Disk.FailAlways("disk probe", syscall.EMFILE)
}

// failOneSync fails the next fsync and triggers it with a write, because no status can predict a future error.
func failOneSync(c *framework.Cluster, name string) {
	c.Nodes.ByName[name].Disk.Fail("journal sync", 1, syscall.EIO)
	c.Clients.Put(c.LoadTarget, "sync", "v")
}

// fillDisk fills a node's disk after the first disk probe, which creates the generation files.
func fillDisk(c *framework.Cluster, name string) {
	time.Sleep(time.Second)
	mem := c.Nodes.ByName[name].Mem
	mem.SetCapacity(mem.Used())
}

// fillJournals fills all disks and then the journals' preallocated space. A node detects a full disk only when a write
// fails, so the standby is promoted after the first pass, and the second pass fills its journal too.
func fillJournals(c *framework.Cluster, _ string) {
	c.Disks.FillAll()
	for pass := range 2 {
		for i, size := 0, framework.SegmentBytes/2; size > 0; i++ {
			require.Less(c.T, i, 100, "the disk does not fill up")
			if c.HTTP.Put(c.LoadTarget, fmt.Sprint("filler-", pass, "-", i), strings.Repeat("x", size)).Code() != "" {
				size /= 2
			}
		}
		time.Sleep(time.Second)
	}
}

func slowDownDisk(c *framework.Cluster, name string) {
	for _, operation := range framework.DiskOperations {
		c.Nodes.ByName[name].Disk.Slow(operation, 100*time.Millisecond)
	}
}

// requireNoPromotion sets priority 0 for nodes started from now on.
func requireNoPromotion(c *framework.Cluster, _ string) {
	c.Opts.Node = func(_ string, o *appnode.Options) { o.Priority = 0 }
}

// sendExpiredPauseRequest sends a request to pause failover to a monitor that is frozen until the request has timed out.
func sendExpiredPauseRequest(c *framework.Cluster, name string) {
	url := framework.MonitorAt(name) + "/v1/config"
	c.HTTP.AdminWithStall(func() { c.Freeze(name) }, http.MethodPatch, url, `{"paused":true}`)
	c.Unfreeze(name)
}

// staleRegistryFault returns a fault that restores all monitors from older copies of their disks and then restarts them
// the given number of times.
func staleRegistryFault(restarts int) func(*framework.Cluster, string) {
	return func(c *framework.Cluster, _ string) {
		c.Monitors.CopyRegistry()
		c.Monitors.RestartAll(c.Monitors.Restore)
		for range restarts {
			c.Monitors.AwaitStaleRegistry()
			c.Monitors.RestartAll(nil)
		}
	}
}

// wipeFault returns a fault that crashes the selected nodes together and restarts them with empty disks.
func wipeFault(selectNodes func(*framework.Cluster) []string) func(*framework.Cluster, string) {
	return func(c *framework.Cluster, _ string) {
		names := selectNodes(c)
		for _, name := range names {
			c.Nodes.Crash(name)
		}
		for _, name := range names {
			c.Nodes.Wipe(name)
			c.Nodes.Start(name)
		}
	}
}

// fillCopyOnWriteDisk fills a copy-on-write disk, on which even writes to the journal's preallocated space fail.
func fillCopyOnWriteDisk(c *framework.Cluster, name string) {
	c.Nodes.ByName[name].Mem.CopyOnWrite()
	fillDisk(c, name)
}

// useExpiringCertificate makes a process's next start use a -tls-cert that expires in one second.
func useExpiringCertificate(c *framework.Cluster, name string) {
	public, private, err := ed25519.GenerateKey(rand.Reader)
	require.NoError(c.T, err)
	template := &x509.Certificate{DNSNames: []string{name}, NotAfter: time.Now().Add(time.Second)}
	certificate, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	require.NoError(c.T, err)
	key, err := x509.MarshalPKCS8PrivateKey(private)
	require.NoError(c.T, err)
	both := append(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate}),
		pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})...)
	require.NoError(c.T, os.WriteFile(c.CertificateFile(name), both, 0o600))
}

// startNewMonitor starts a monitor that is about to be added, and kills it when the test ends.
func startNewMonitor(c *framework.Cluster) {
	c.Monitors.Start(framework.NewMonitor)
	c.T.Cleanup(func() { c.Monitors.Crash(framework.NewMonitor) })
	time.Sleep(2 * time.Second) // Let the others elect a leader and the new monitor contact them.
}

// otherFollower returns a follower other than name.
func otherFollower(c *framework.Cluster, name string) string {
	return slices.DeleteFunc(c.Monitors.Followers(), func(n string) bool { return n == name })[0]
}

// missReplacement stops a monitor while an operator tries to replace another, ignoring the responses. The leader then
// crashes and the stopped monitor returns.
func missReplacement(c *framework.Cluster, name string) {
	c.Monitors.Stop(name)
	startNewMonitor(c)
	c.Admin.SendToLeader(http.MethodPost, wire.PathMonitors, c.Admin.AddMonitorBody(framework.NewMonitor))
	c.Admin.SendToLeader(http.MethodDelete, wire.PathMonitors+"/"+otherFollower(c, name), "")
	c.Monitors.Crash(c.Monitors.Leader())
	c.Monitors.Start(name)
}

// replaceAndLoseAnother replaces a dead monitor in the correct order, and then crashes another so that the quorum
// depends on the new one.
func replaceAndLoseAnother(c *framework.Cluster, name string) {
	c.Monitors.Crash(name)
	startNewMonitor(c)
	require.Empty(c.T, c.Admin.SendToLeader(http.MethodDelete, wire.PathMonitors+"/"+name, "").Code())
	require.Empty(c.T, c.Admin.SendToLeader(http.MethodPost, wire.PathMonitors, c.Admin.AddMonitorBody(framework.NewMonitor)).Code())
	c.Monitors.WaitReady(framework.NewMonitor)
	c.Monitors.Crash(otherFollower(c, name))
}

// The tables above are built before their clusters, so they need these operations as functions.

func breakDisk(c *framework.Cluster, name string)      { c.Disks.Break(name) }
func hangLog(c *framework.Cluster, name string)        { c.Disks.HangLog(name) }
func makeReadOnly(c *framework.Cluster, name string)   { c.Disks.MakeReadOnly(name) }
func renameDataDir(c *framework.Cluster, name string)  { c.Disks.RenameDataDir(name) }
func stallDisk(c *framework.Cluster, name string)      { c.Disks.Stall(name) }
func copyMonitor(c *framework.Cluster, name string)    { c.Monitors.Copy(name) }
func crashMonitor(c *framework.Cluster, name string)   { c.Monitors.Crash(name) }
func monitorNames(c *framework.Cluster) []string       { return c.Monitors.Names() }
func restoreMonitor(c *framework.Cluster, name string) { c.Monitors.Restore(name) }
func wipeMonitor(c *framework.Cluster, name string)    { c.Monitors.Wipe(name) }
func nodeNames(c *framework.Cluster) []string          { return c.Nodes.Names() }
func powerOffNode(c *framework.Cluster, name string)   { c.Nodes.PowerOff(name) }
func wipeNode(c *framework.Cluster, name string)       { c.Nodes.Wipe(name) }
