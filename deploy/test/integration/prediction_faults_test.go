package integration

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
	"understudy.example/pkg/diagnose"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/wire"
)

// predictedFault is a test case of [TestPredictions].
type predictedFault struct {
	name        string
	targets     processKinds
	inject      func(c *cluster, name string) // receives the process name; the fault is never healed
	settleTime  time.Duration                 // 0 means settleDelay
	wantProblem string                        // if set, text that some status must list as a problem
	// unhealthy is set if the health check must exit nonzero for every process.
	unhealthy bool
	// secret enables the cluster secret.
	secret bool
	// plaintext is set if encryption changes the symptoms, so that the case cannot run with secretVariable.
	plaintext bool
	// lateHeartbeats is set if the process's heartbeats are so delayed that the monitor prefers any other standby.
	lateHeartbeats bool
	headlines      []headline // see [predictedFault.withHeadline]
}

// monitorProbeDelay is long enough for a monitor to run a read-only disk check and for its peers to learn the result.
const monitorProbeDelay = 4 * time.Second

// idleDiskDetectionDelay is long enough for an idle cluster to detect a disk fault that only a write reveals: one
// minute until the next generation increment, plus time to react.
const idleDiskDetectionDelay = time.Minute + quickSettleDelay

// predictedFaults returns the cases of [TestPredictions]. Add one for each new kind of fault.
func predictedFaults() []predictedFault {
	type inject = func(c *cluster, name string)
	row := func(name string, targets processKinds, do inject) predictedFault {
		return predictedFault{name: name, targets: targets, inject: do}
	}
	quickFault := func(name string, targets processKinds, do inject) predictedFault {
		return predictedFault{name: name, targets: targets, inject: do, settleTime: quickSettleDelay}
	}
	withProblem := func(name string, targets processKinds, do inject, settle time.Duration, text string) predictedFault {
		return predictedFault{name: name, targets: targets, inject: do, settleTime: settle, wantProblem: text}
	}
	return []predictedFault{
		quickFault("no fault", targetCurrentLeader, func(*cluster, string) {}),

		// Processes and machines.
		quickFault("crashed", targetAll|targetSpare, crashProcess).
			withHeadline(targetNodes|targetSpare, diagnose.NodeDown).
			withHeadline(targetOnlyMonitor, diagnose.MonitorsUnreachable).withHeadline(targetReplicatedMonitors, diagnose.MonitorDown),
		quickFault("stopped", targetAll, stopProcess).
			withHeadline(targetNodes, diagnose.NodeDown).
			withHeadline(targetOnlyMonitor, diagnose.MonitorsUnreachable).withHeadline(targetReplicatedMonitors, diagnose.MonitorDown),
		row("frozen", targetAll, (*cluster).freeze).
			withHeadline(targetPrimary|targetStandby, diagnose.NodeDown).
			withHeadline(targetOnlyMonitor, diagnose.MonitorsUnreachable).withHeadline(targetReplicatedMonitors, diagnose.MonitorDown),
		quickFault("power loss", targetNodes, (*cluster).powerOff).withHeadline(targetPrimary|targetStandby, diagnose.NodeDown),
		quickFault("restarted", targetAll, whileDown(func(*cluster, string) {})),
		quickFault("moved", targetAll, whileDown(func(c *cluster, name string) { c.moveTo(name, otherHost) })),
		quickFault("moved from a dead machine", targetNodes, moveFromDeadMachine).
			withHeadline(targetPrimary|targetStandby, diagnose.NodeDown),
		quickFault("moved, and the old host returns", targetNodes, moveAndStartBoth).
			withHeadline(targetNodes, diagnose.NodeRejected),
		quickFault("copied", targetNodes, func(c *cluster, name string) { c.startClone(name, name, otherHost) }).
			withHeadline(targetNodes, diagnose.NodeRejected),
		quickFault("cloned under another name", targetNodes, func(c *cluster, n string) { c.startClone(n, "other", otherHost) }),
		quickFault("all monitors down", targetLeader, everyMonitor((*cluster).crashMonitor)).
			withHeadline(targetLeader, diagnose.MonitorsUnreachable),
		quickFault("all monitors moved", targetLeader, moveAllMonitors),

		// Data directories.
		quickFault("empty disk", targetNodes, whileDown((*cluster).wipe)),
		quickFault("stale data directory", targetNodes, restartFromBackup),
		quickFault("file lost", targetNodes, whileDown(loseLastFile)),
		quickFault("journal corrupt", targetNodes, whileDown(func(c *cluster, n string) { markJournalCorrupt(c, n, protocol.DefaultMap) })),
		quickFault("last record corrupt", targetNodes, whileDown(corruptLastRecord)),
		withProblem("repair fails", targetStandby, corruptAndBlockRepair, time.Minute+settleDelay, "is repairing").
			withHeadline(targetStandby, diagnose.JournalRepairing),
		quickFault("directory renamed", targetNodes, (*cluster).renameDataDir).withHeadline(targetNodes, diagnose.NodeDown),
		quickFault("empty disk", targetMonitors, whileDown((*cluster).wipeMonitor)).withHeadline(targetOnlyMonitor, diagnose.RegistryLost),
		quickFault("log lost", targetMonitors, whileDown(func(c *cluster, name string) { c.removeMonitorFiles(name, "registry.db") })).
			withHeadline(targetOnlyMonitor, diagnose.RegistryLost),
		quickFault("stale registry", targetMonitors, restartMonitorFromBackup).
			withHeadline(targetOnlyMonitor, diagnose.RegistryStale),
		quickFault("registry lost", targetLeader, func(c *cluster, _ string) { c.loseRegistry() }).
			withHeadline(targetLeader, diagnose.RegistryLost),
		withProblem("directory renamed", targetMonitors, renameMonitorDataDir, monitorProbeDelay, "deleted, renamed or replaced").
			withHeadline(targetMonitors, diagnose.DiskFailed),
		quickFault("stale registry", targetCurrentLeader, staleRegistryFault(0)).withHeadline(targetCurrentLeader, diagnose.RegistryStale),
		quickFault("stale registry after many restarts", targetOnlyMonitor, staleRegistryFault(registry.MaxGenerations+2)).
			withHeadline(targetCurrentLeader, diagnose.RegistryStale),
		quickFault("with an empty standby", targetAsyncStandby, wipeFault((*cluster).standbys)),
		quickFault("with an empty primary", targetAsyncStandby, wipeFault(primaryAsList)),
		quickFault("with only empty nodes", targetAsyncStandby, wipeFault(func(c *cluster) []string { return c.mapStatus().InSync })).
			withSharedHeadline(targetAsyncStandby, diagnose.NodeDataMissing),

		// Disks.
		withProblem("read-only", targetNodes|targetSpare, makeReadOnlyAndProbe, quickSettleDelay, syscall.EROFS.Error()).
			withHeadline(targetNodes|targetSpare, diagnose.DiskFailed),
		withProblem("read-only", targetMonitors, (*cluster).makeReadOnly, monitorProbeDelay, "has a failed disk").
			withHeadline(targetMonitors, diagnose.DiskFailed),
		withProblem("all nodes read-only", targetCurrentLeader, everyNode(makeReadOnlyAndProbe), quickSettleDelay, syscall.EROFS.Error()).
			withSharedHeadline(targetCurrentLeader, diagnose.DiskFailed),
		withProblem("all monitors read-only", targetLeader, everyMonitor((*cluster).makeReadOnly), monitorProbeDelay, "has a failed disk").
			withSharedHeadline(targetLeader, diagnose.DiskFailed),
		withProblem("writes fail", targetAll, (*cluster).breakDisk, idleDiskDetectionDelay, syscall.EIO.Error()).
			withHeadline(targetAll, diagnose.DiskFailed),
		quickFault("probe lacks descriptors", targetNodes, denyProbeDescriptors),
		quickFault("one sync fails", targetNodes, failOneSync).withHeadline(targetNodes, diagnose.NodeDown),
		quickFault("segment allocation fails", targetNodes, failingOperation(allocateOperation, syscall.ENOSPC)).
			withOptionalHeadline(targetNodes, diagnose.DiskFull),
		quickFault("full", targetNodes, fillDisk).withOptionalHeadline(targetNodes, diagnose.DiskFull),
		withProblem("full copy-on-write disk", targetNodes, fillCopyOnWriteDisk, idleDiskDetectionDelay, "").
			withHeadline(targetNodes, diagnose.DiskFull),
		quickFault("all disks full", targetCurrentLeader, everyNode(fillDisk)).withOptionalHeadline(targetCurrentLeader, diagnose.DiskFull),
		quickFault("all disks and journals full", targetCurrentLeader, fillJournals).withSharedHeadline(targetCurrentLeader, diagnose.DiskFull),
		withProblem("disk hangs", targetNodes, (*cluster).stallDisk, idleDiskDetectionDelay, "").withHeadline(targetNodes, diagnose.DiskSlow),
		withProblem("disk hangs", targetMonitors, (*cluster).hangLog, idleDiskDetectionDelay, "disk").withHeadline(targetMonitors, diagnose.DiskSlow),
		withProblem("all monitors' disks hang", targetLeader, everyMonitor((*cluster).hangLog), idleDiskDetectionDelay, "disk").
			withSharedHeadline(targetLeader, diagnose.DiskSlow),
		quickFault("disk slow", targetNodes, slowDownDisk),

		// The network.
		row("isolated", targetAll|targetSpare, networkFault(processNames, (*memnet.Net).CutBoth)).
			withHeadline(targetPrimary|targetStandby|targetSpare, diagnose.NodeDown).
			withSharedHeadline(targetOnlyMonitor, diagnose.NodeDown).withHeadline(targetReplicatedMonitors, diagnose.MonitorDown),
		row("partitioned from the nodes", targetAll, networkFault((*cluster).nodeNames, (*memnet.Net).CutBoth)).
			withSharedHeadline(targetOnlyMonitor, diagnose.NodeDown).withSharedHeadline(targetPrimary|targetStandby, diagnose.ReplicationFailing),
		row("partitioned from the monitors", targetAll&^targetOnlyMonitor, networkFault((*cluster).monitorNames, (*memnet.Net).CutBoth)).
			withHeadline(targetPrimary|targetStandby, diagnose.NodeDown).withHeadline(targetReplicatedMonitors, diagnose.MonitorDown),
		row("partitioned from the primary", targetAll&^targetPrimary, networkFault(primaryAsList, (*memnet.Net).CutBoth)).
			withSharedHeadline(targetOnlyMonitor, diagnose.NodeDown).withHeadline(targetStandby, diagnose.ReplicationFailing),
		row("partitioned from the standby", targetMonitors, networkFault((*cluster).standbys, (*memnet.Net).CutBoth)).
			withSharedHeadline(targetCurrentLeader, diagnose.NodeDown),
		row("sends nothing to nodes", targetAll, networkFault((*cluster).nodeNames, (*memnet.Net).Cut)).
			withSharedHeadline(targetOnlyMonitor, diagnose.NodeDown).withSharedHeadline(targetPrimary|targetStandby, diagnose.ReplicationFailing),
		row("sends nothing to monitors", targetAll&^targetOnlyMonitor, networkFault((*cluster).monitorNames, (*memnet.Net).Cut)).
			withHeadline(targetPrimary|targetStandby, diagnose.NodeDown).withHeadline(targetReplicatedMonitors, diagnose.MonitorDown),
		row("connections reset", targetAll, networkFault(processNames, (*memnet.Net).Reset)),
		row("connections forgotten", targetAll, networkFault(processNames, (*memnet.Net).DropConnState)),
		row("no new connections", targetAll, func(c *cluster, name string) { c.net.Filter(name, true) }).
			withHeadline(targetPrimary|targetStandby, diagnose.NodePortBlocked).withHeadline(targetOnlyMonitor, diagnose.MonitorsUnreachable),
		row("port drops everything", targetAll|targetSpare, func(c *cluster, name string) { c.closePort(name) }).
			withHeadline(targetPrimary|targetStandby|targetSpare, diagnose.NodePortBlocked).
			withHeadline(targetOnlyMonitor, diagnose.MonitorsUnreachable).withHeadline(targetReplicatedMonitors, diagnose.MonitorDown),
		predictedFault{name: "slow link", targets: targetAll, inject: slowLinks, lateHeartbeats: true}.
			withHeadline(targetLeader, diagnose.MonitorDown),
		predictedFault{
			name: "large packets lost", targets: targetAll, inject: linkFault(memnet.Link{MTU: 1300}), plaintext: true,
		}.withOptionalHeadline(targetNodes, diagnose.NodeNotReady),
		predictedFault{ // Established connections keep working, but a TLS handshake exceeds the MTU.
			name: "large packets lost, with encryption", targets: targetMonitors, inject: linkFault(memnet.Link{MTU: 1300}),
			wantProblem: "New connections time out", secret: true,
		}.withHeadline(targetCurrentLeader, diagnose.MonitorLinkSlow),
		row("resolver fails", targetCurrentLeader, func(c *cluster, _ string) { c.net.SetResolver(memnet.ResolverFails) }).
			withSharedHeadline(targetCurrentLeader, diagnose.PartialPartition),
		row("resolver times out", targetCurrentLeader, func(c *cluster, _ string) { c.net.SetResolver(memnet.ResolverHangs) }).
			withSharedHeadline(targetCurrentLeader, diagnose.PartialPartition),
		predictedFault{
			name: "certificate expired", targets: targetAll, inject: whileDown(useExpiringCertificate),
			wantProblem: "expired on", unhealthy: true, secret: true,
		}.withHeadline(targetAll, diagnose.CertExpired),

		// Operators.
		row("down while another is replaced", targetReplicatedMonitors, missReplacement).
			withSharedHeadline(targetReplicatedMonitors, diagnose.MonitorDown),
		row("replaced, and another is down", targetReplicatedMonitors, replaceAndLoseAnother).
			withSharedHeadline(targetReplicatedMonitors, diagnose.MonitorDown),
		quickFault("maintenance", targetNodes, func(c *cluster, name string) { c.setMaintenance(name, true) }).
			withHeadline(targetNodes, diagnose.NodeMaintenance),
		quickFault("removed", targetNodes, func(c *cluster, name string) { c.remove(name + "?force=true") }).
			withOptionalHeadline(targetNodes, diagnose.NodeRemoved),
		quickFault("priority 0", targetPrimary|targetStandby, whileDown(requireNoPromotion)).
			withOptionalHeadline(targetPrimary|targetStandby, diagnose.PriorityZero),
		quickFault("failover paused", targetCurrentLeader, func(c *cluster, _ string) { c.pauseFailover(true) }).
			withHeadline(targetCurrentLeader, diagnose.FailoverPaused),
		quickFault("late admin request", targetCurrentLeader, sendExpiredPauseRequest),
		withProblem("name taken during a freeze", targetNodes|targetSpare, replaceDuringFreeze, quickSettleDelay, "another name").
			withHeadline(targetNodes|targetSpare, diagnose.NodeRejected),
		predictedFault{
			name: "large packets lost at a node, with encryption", targets: targetNodes, inject: linkFault(memnet.Link{MTU: 1300}), secret: true,
		}.withOptionalHeadline(targetNodes, diagnose.NodePortBlocked),

		// Slow flushes.
		withProblem("slow flushes", targetNodes, slowFlushes(slowFlush), slowDiskDetectionDelay, "about 150 ms").
			withHeadline(targetNodes, diagnose.DiskSlow),
		withProblem("slow flushes on all nodes", targetCurrentLeader, everyNode(slowFlushes(slowFlush)),
			slowDiskDetectionDelay, "writes wait for it. Check the disk.").
			withSharedHeadline(targetCurrentLeader, diagnose.DiskSlow),
		withProblem("20 ms flushes", targetPrimary|targetStandby, slowFlushes(20*time.Millisecond),
			slowDiskDetectionDelay, ""),
		withProblem("one slow flush", targetPrimary|targetStandby, delayOneFlush, slowDiskDetectionDelay, ""),
	}
}

// whileDown returns a fault that crashes a process, applies change and restarts the process.
func whileDown(change func(c *cluster, name string)) func(*cluster, string) {
	return func(c *cluster, name string) {
		crashProcess(c, name)
		change(c, name)
		if c.nodes[name] == nil {
			c.startMonitor(name)
		} else {
			c.start(name)
		}
	}
}

// networkFault returns a fault that affects the links between a process and each of others.
func networkFault(others func(*cluster) []string, inject func(n *memnet.Net, from, to string)) func(*cluster, string) {
	return func(c *cluster, name string) {
		for _, other := range others(c) {
			if other != name {
				inject(c.net, name, other)
			}
		}
	}
}

// linkFault returns a fault that applies l between a process and all others.
func linkFault(l memnet.Link) func(*cluster, string) {
	return networkFault(processNames, func(n *memnet.Net, a, b string) {
		n.SetLink(a, b, l)
		n.SetLink(b, a, l)
	})
}

// slowLinks gives a process's links a round trip of 200 ms, or 400 ms for the leader of several monitors. At 200 ms, the
// leader would lose Raft's lease of 250 ms by chance and often be elected again, so the status would depend on when it is
// read. At 400 ms, another monitor replaces it.
func slowLinks(c *cluster, name string) {
	delay := 100 * time.Millisecond
	if len(c.monitorNames()) > 1 && name == c.leader() {
		delay *= 2
	}
	linkFault(memnet.Link{Delay: delay})(c, name)
}

// failingOperation returns a fault that makes a node's disk operation always fail with err.
func failingOperation(operation string, err error) func(*cluster, string) {
	return func(c *cluster, name string) { c.nodes[name].disk.FailAlways(operation, err) }
}

// everyNode applies fault to all nodes. everyMonitor does the same for monitors.
func everyNode(fault func(*cluster, string)) func(*cluster, string) {
	return faultOnEach((*cluster).nodeNames, fault)
}

func everyMonitor(fault func(*cluster, string)) func(*cluster, string) {
	return faultOnEach((*cluster).monitorNames, fault)
}

func faultOnEach(names func(*cluster) []string, fault func(*cluster, string)) func(*cluster, string) {
	return func(c *cluster, _ string) {
		for _, name := range names(c) {
			fault(c, name)
		}
	}
}

func processNames(c *cluster) []string  { return slices.Concat(c.nodeNames(), c.monitorNames()) }
func primaryAsList(c *cluster) []string { return []string{c.mapStatus().Primary} }

func crashProcess(c *cluster, name string) {
	if c.nodes[name] == nil {
		c.crashMonitor(name)
	} else {
		c.crash(name)
	}
}

func moveFromDeadMachine(c *cluster, name string) {
	c.powerOff(name)
	c.moveTo(name, otherHost)
	c.start(name)
}

func moveAndStartBoth(c *cluster, name string) {
	whileDown(func(c *cluster, name string) { c.moveWithClone(name, otherHost) })(c, name)
	time.Sleep(time.Second)
	c.startExtraNode(name)
}

// moveAllMonitors moves all monitors to addresses that the nodes do not know.
func moveAllMonitors(c *cluster, _ string) {
	for _, name := range c.monitorNames() {
		c.crashMonitor(name)
		c.moveTo(name, otherHost+"-"+name)
	}
	for _, name := range c.monitorNames() {
		c.startMonitor(name)
	}
}

func restartFromBackup(c *cluster, name string) {
	backup := c.nodes[name].mem.Copy()
	c.mustPut("newer", "v")
	time.Sleep(200 * time.Millisecond) // Wait for a heartbeat to report the commit.
	whileDown(func(c *cluster, name string) { c.restore(name, backup) })(c, name)
}

func restartMonitorFromBackup(c *cluster, name string) {
	whileDown((*cluster).copyMonitor)(c, name)
	time.Sleep(3 * time.Second) // Let the peers see a newer log, and the nodes a newer generation.
	whileDown((*cluster).restoreMonitor)(c, name)
}

// loseLastFile removes a node's last journal file, if it has any.
func loseLastFile(c *cluster, name string) {
	mem := c.nodes[name].mem
	if all := listFiles(c.t, mem, "/data/maps"); len(all) > 0 {
		require.NoError(c.t, mem.Remove("lose", all[len(all)-1]))
	}
}

func renameMonitorDataDir(c *cluster, name string) {
	require.NoError(c.t, os.Rename(c.monitorDir(name), c.monitorDir(name)+".gone"))
}

// makeReadOnlyAndProbe makes a disk read-only and waits for a disk probe. An earlier write would make the node exit,
// leaving the cause only in its log.
func makeReadOnlyAndProbe(c *cluster, name string) {
	c.makeReadOnly(name)
	time.Sleep(1200 * time.Millisecond)
}

func denyProbeDescriptors(c *cluster, name string) {
	c.nodes[name].disk.FailAlways("disk check", syscall.EMFILE)
	c.nodes[name].disk.FailAlways("disk probe", syscall.EMFILE)
}

// failOneSync fails the next fsync and triggers it with a write, because no status can predict a future error.
func failOneSync(c *cluster, name string) {
	c.nodes[name].disk.Fail("journal sync", 1, syscall.EIO)
	c.put(c.loadTarget, "sync", "v")
}

// fillDisk fills a node's disk after the first disk probe, which creates the generation files.
func fillDisk(c *cluster, name string) {
	time.Sleep(time.Second)
	mem := c.nodes[name].mem
	mem.SetCapacity(mem.Used())
}

// fillJournals fills all disks and then the journals' preallocated space. A node detects a full disk only when a write
// fails, so the standby is promoted after the first pass, and the second pass fills its journal too.
func fillJournals(c *cluster, _ string) {
	c.fillDisks()
	for pass := range 2 {
		for i, size := 0, segmentBytes/2; size > 0; i++ {
			require.Less(c.t, i, 100, "the disk does not fill up")
			if c.http.put(c.loadTarget, fmt.Sprint("filler-", pass, "-", i), strings.Repeat("x", size)).code() != "" {
				size /= 2
			}
		}
		time.Sleep(time.Second)
	}
}

func slowDownDisk(c *cluster, name string) {
	for _, operation := range diskOperations {
		c.nodes[name].disk.Slow(operation, 100*time.Millisecond)
	}
}

// requireNoPromotion sets priority 0 for nodes started from now on.
func requireNoPromotion(c *cluster, _ string) {
	c.opts.node = func(_ string, o *appnode.Options) { o.Priority = 0 }
}

// sendExpiredPauseRequest sends a request to pause failover to a monitor that is frozen until the request has timed out.
func sendExpiredPauseRequest(c *cluster, name string) {
	url := monitorAt(name) + "/v1/config"
	c.http.adminWithStall(func() { c.freeze(name) }, http.MethodPatch, url, `{"paused":true}`)
	c.unfreeze(name)
}

// staleRegistryFault returns a fault that restores all monitors from older copies of their disks and then restarts them
// the given number of times.
func staleRegistryFault(restarts int) func(*cluster, string) {
	return func(c *cluster, _ string) {
		copyRegistry(c)
		restartMonitors(c, c.restoreMonitor)
		for range restarts {
			awaitStaleRegistry(c)
			restartMonitors(c, nil)
		}
	}
}

// wipeFault returns a fault that crashes the selected nodes together and restarts them with empty disks.
func wipeFault(selectNodes func(*cluster) []string) func(*cluster, string) {
	return func(c *cluster, _ string) {
		names := selectNodes(c)
		for _, name := range names {
			c.crash(name)
		}
		for _, name := range names {
			c.wipe(name)
			c.start(name)
		}
	}
}

// fillCopyOnWriteDisk fills a copy-on-write disk, on which even writes to the journal's preallocated space fail.
func fillCopyOnWriteDisk(c *cluster, name string) {
	c.nodes[name].mem.CopyOnWrite()
	fillDisk(c, name)
}

// useExpiringCertificate makes a process's next start use a -tls-cert that expires in one second.
func useExpiringCertificate(c *cluster, name string) {
	public, private, err := ed25519.GenerateKey(rand.Reader)
	require.NoError(c.t, err)
	template := &x509.Certificate{DNSNames: []string{name}, NotAfter: time.Now().Add(time.Second)}
	certificate, err := x509.CreateCertificate(rand.Reader, template, template, public, private)
	require.NoError(c.t, err)
	key, err := x509.MarshalPKCS8PrivateKey(private)
	require.NoError(c.t, err)
	both := append(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: certificate}),
		pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})...)
	require.NoError(c.t, os.WriteFile(c.certificateFile(name), both, 0o600))
}

// startNewMonitor starts a monitor that is about to be added, and kills it when the test ends.
func startNewMonitor(c *cluster) {
	c.startMonitor(newMonitor)
	c.t.Cleanup(func() { c.crashMonitor(newMonitor) })
	time.Sleep(2 * time.Second) // Let the others elect a leader and the new monitor contact them.
}

func adminAtLeader(c *cluster, method, path, body string) response {
	return c.http.send(method, monitorAt(c.leader())+path, body)
}

// otherFollower returns a follower other than name.
func otherFollower(c *cluster, name string) string {
	return slices.DeleteFunc(c.followers(), func(n string) bool { return n == name })[0]
}

// missReplacement stops a monitor while an operator tries to replace another, ignoring the responses. The leader then
// crashes and the stopped monitor returns.
func missReplacement(c *cluster, name string) {
	c.stopMonitor(name)
	startNewMonitor(c)
	adminAtLeader(c, http.MethodPost, wire.PathMonitors, c.addMonitorBody(newMonitor))
	adminAtLeader(c, http.MethodDelete, wire.PathMonitors+"/"+otherFollower(c, name), "")
	c.crashMonitor(c.leader())
	c.startMonitor(name)
}

// replaceAndLoseAnother replaces a dead monitor in the correct order, and then crashes another so that the quorum
// depends on the new one.
func replaceAndLoseAnother(c *cluster, name string) {
	c.crashMonitor(name)
	startNewMonitor(c)
	require.Empty(c.t, adminAtLeader(c, http.MethodDelete, wire.PathMonitors+"/"+name, "").code())
	require.Empty(c.t, adminAtLeader(c, http.MethodPost, wire.PathMonitors, c.addMonitorBody(newMonitor)).code())
	c.waitReady(newMonitor)
	c.crashMonitor(otherFollower(c, name))
}
