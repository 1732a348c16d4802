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
	// secret enables the cluster secret, and vip enables a VIP.
	secret, vip bool
	// lateHeartbeats is set if the process's heartbeats are so delayed that the monitor prefers any other standby.
	lateHeartbeats bool
	headlines      []headline // see [predictedFault.withHeadline]
}

// monitorProbeDelay is long enough for a monitor to run a read-only disk check and for its peers to learn the result.
const monitorProbeDelay = 4 * time.Second

// idleDiskDetectionDelay is long enough for an idle cluster to detect a disk fault that only a write reveals: one
// minute until the next generation increment, plus time to react.
const idleDiskDetectionDelay = time.Minute + quickSettleDelay

// vipDetectionDelay is long enough for the nodes to detect that the VIP is unreachable.
const vipDetectionDelay = 8 * time.Second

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
	withVIPFault := func(name string, do inject) predictedFault {
		return predictedFault{name: name, targets: atPrimary | atStandby | atSpare, inject: do, settleTime: vipDetectionDelay, vip: true}
	}
	return []predictedFault{
		quickFault("no fault", atCurrentLeader, func(*cluster, string) {}),

		// Processes and machines.
		quickFault("crashed", atAll|atSpare, (*cluster).crashProcess).
			withHeadline(atNodes|atSpare, diagnose.NodeDown).
			withHeadline(atOnlyMonitor, diagnose.MonitorsUnreachable).withHeadline(atReplicatedMonitors, diagnose.MonitorDown),
		quickFault("stopped", atAll, (*cluster).stopProcess).
			withHeadline(atNodes, diagnose.NodeDown).
			withHeadline(atOnlyMonitor, diagnose.MonitorsUnreachable).withHeadline(atReplicatedMonitors, diagnose.MonitorDown),
		row("frozen", atAll, (*cluster).freeze).
			withHeadline(atPrimary|atStandby, diagnose.NodeDown).
			withHeadline(atOnlyMonitor, diagnose.MonitorsUnreachable).withHeadline(atReplicatedMonitors, diagnose.MonitorDown),
		quickFault("power loss", atNodes, (*cluster).powerOff).withHeadline(atPrimary|atStandby, diagnose.NodeDown),
		quickFault("restarted", atAll, whileDown(func(*cluster, string) {})),
		quickFault("moved", atAll, whileDown(func(c *cluster, name string) { c.moveTo(name, otherHost) })),
		quickFault("moved from a dead machine", atNodes, (*cluster).moveFromDeadMachine).
			withHeadline(atPrimary|atStandby, diagnose.NodeDown),
		quickFault("moved, and the old host returns", atNodes, (*cluster).moveAndStartBoth),
		quickFault("copied", atNodes, func(c *cluster, name string) { c.startClone(name, name, otherHost) }),
		quickFault("cloned under another name", atNodes, func(c *cluster, n string) { c.startClone(n, "other", otherHost) }),
		quickFault("all monitors down", atLeader, everyMonitor((*cluster).crashMonitor)).
			withHeadline(atLeader, diagnose.MonitorsUnreachable),
		quickFault("all monitors moved", atLeader, (*cluster).moveAllMonitors),

		// Data directories.
		quickFault("empty disk", atNodes, whileDown((*cluster).wipe)),
		quickFault("old copy", atNodes, (*cluster).restartFromBackup),
		quickFault("file lost", atNodes, whileDown((*cluster).loseLastFile)),
		quickFault("journal corrupt", atNodes, whileDown(func(c *cluster, n string) { c.markJournalCorrupt(n, protocol.DefaultMap) })),
		quickFault("last record corrupt", atNodes, whileDown((*cluster).corruptLastRecord)),
		withProblem("repair fails", atStandby, (*cluster).corruptAndBlockRepair, time.Minute+settleDelay, "is repairing").
			withHeadline(atStandby, diagnose.JournalRepairing),
		quickFault("directory renamed", atNodes, (*cluster).renameDataDir).withHeadline(atNodes, diagnose.NodeDown),
		quickFault("empty disk", atMonitors, whileDown((*cluster).wipeMonitor)).withHeadline(atOnlyMonitor, diagnose.RegistryLost),
		quickFault("log lost", atMonitors, whileDown(func(c *cluster, name string) { c.removeMonitorFiles(name, "registry.db") })).
			withHeadline(atOnlyMonitor, diagnose.RegistryLost),
		quickFault("old copy", atMonitors, (*cluster).restartMonitorFromBackup).
			withHeadline(atOnlyMonitor, diagnose.FailoverUnavailable),
		quickFault("registry lost", atLeader, func(c *cluster, _ string) { c.loseRegistry() }).
			withHeadline(atLeader, diagnose.RegistryLost),
		withProblem("directory renamed", atMonitors, (*cluster).renameMonitorDataDir, monitorProbeDelay, "deleted, renamed or replaced").
			withHeadline(atMonitors, diagnose.DiskFailed),
		quickFault("stale registry", atCurrentLeader, staleRegistryFault(0)).withHeadline(atCurrentLeader, diagnose.FailoverUnavailable),
		quickFault("stale registry after many restarts", atOnlyMonitor, staleRegistryFault(registry.MaxGenerations+2)).
			withHeadline(atCurrentLeader, diagnose.FailoverUnavailable),
		quickFault("with an empty standby", atAsyncStandby, wipeFault((*cluster).standbys)),
		quickFault("with an empty primary", atAsyncStandby, wipeFault((*cluster).primaryAsList)),
		quickFault("with only empty nodes", atAsyncStandby, wipeFault(func(c *cluster) []string { return c.mapStatus().InSync })).
			withSharedHeadline(atAsyncStandby, diagnose.NodeDataMissing),

		// Disks.
		withProblem("read-only", atNodes|atSpare, (*cluster).makeReadOnlyAndProbe, quickSettleDelay, syscall.EROFS.Error()).
			withHeadline(atNodes|atSpare, diagnose.DiskFailed),
		withProblem("read-only", atMonitors, (*cluster).makeReadOnly, monitorProbeDelay, "has a failed disk").
			withHeadline(atMonitors, diagnose.DiskFailed),
		withProblem("all nodes read-only", atCurrentLeader, everyNode((*cluster).makeReadOnlyAndProbe), quickSettleDelay, syscall.EROFS.Error()).
			withSharedHeadline(atCurrentLeader, diagnose.DiskFailed),
		withProblem("all monitors read-only", atLeader, everyMonitor((*cluster).makeReadOnly), monitorProbeDelay, "has a failed disk").
			withSharedHeadline(atLeader, diagnose.DiskFailed),
		withProblem("writes fail", atAll, (*cluster).breakDisk, idleDiskDetectionDelay, syscall.EIO.Error()).
			withHeadline(atAll, diagnose.DiskFailed),
		quickFault("probe lacks descriptors", atNodes, (*cluster).denyProbeDescriptors),
		quickFault("one sync fails", atNodes, (*cluster).failOneSync).withHeadline(atNodes, diagnose.NodeDown),
		quickFault("segment allocation fails", atNodes, failingOperation(allocateOperation, syscall.ENOSPC)).
			withOptionalHeadline(atNodes, diagnose.DiskFull),
		quickFault("full", atNodes, (*cluster).fillDisk).withOptionalHeadline(atNodes, diagnose.DiskFull),
		withProblem("full copy-on-write disk", atNodes, (*cluster).fillCopyOnWriteDisk, idleDiskDetectionDelay, "").
			withHeadline(atNodes, diagnose.DiskFull),
		quickFault("all disks full", atCurrentLeader, everyNode((*cluster).fillDisk)).withOptionalHeadline(atCurrentLeader, diagnose.DiskFull),
		quickFault("all disks and journals full", atCurrentLeader, (*cluster).fillJournals).withSharedHeadline(atCurrentLeader, diagnose.DiskFull),
		withProblem("disk hangs", atNodes, (*cluster).stallDisk, idleDiskDetectionDelay, "").withHeadline(atNodes, diagnose.DiskSlow),
		withProblem("disk hangs", atMonitors, (*cluster).hangLog, idleDiskDetectionDelay, "disk").withHeadline(atMonitors, diagnose.DiskSlow),
		withProblem("all monitors' disks hang", atLeader, everyMonitor((*cluster).hangLog), idleDiskDetectionDelay, "disk").
			withSharedHeadline(atLeader, diagnose.DiskSlow),
		quickFault("disk slow", atNodes, (*cluster).slowDownDisk),

		// The network.
		row("isolated", atAll|atSpare, networkFault((*cluster).processes, (*memnet.Net).CutBoth)).
			withHeadline(atPrimary|atStandby|atSpare, diagnose.NodeDown).
			withSharedHeadline(atOnlyMonitor, diagnose.NodeDown).withHeadline(atReplicatedMonitors, diagnose.MonitorDown),
		row("partitioned from the nodes", atAll, networkFault((*cluster).nodeNames, (*memnet.Net).CutBoth)).
			withSharedHeadline(atOnlyMonitor, diagnose.NodeDown).withSharedHeadline(atPrimary|atStandby, diagnose.ReplicationFailing),
		row("partitioned from the monitors", atAll&^atOnlyMonitor, networkFault((*cluster).monitorNames, (*memnet.Net).CutBoth)).
			withHeadline(atPrimary|atStandby, diagnose.NodeDown).withHeadline(atReplicatedMonitors, diagnose.MonitorDown),
		row("partitioned from the primary", atAll&^atPrimary, networkFault((*cluster).primaryAsList, (*memnet.Net).CutBoth)).
			withSharedHeadline(atOnlyMonitor, diagnose.NodeDown).withHeadline(atStandby, diagnose.ReplicationFailing),
		row("partitioned from the standby", atMonitors, networkFault((*cluster).standbys, (*memnet.Net).CutBoth)).
			withSharedHeadline(atCurrentLeader, diagnose.NodeDown),
		row("sends nothing to nodes", atAll, networkFault((*cluster).nodeNames, (*memnet.Net).Cut)).
			withSharedHeadline(atOnlyMonitor, diagnose.NodeDown).withSharedHeadline(atPrimary|atStandby, diagnose.ReplicationFailing),
		row("sends nothing to monitors", atAll&^atOnlyMonitor, networkFault((*cluster).monitorNames, (*memnet.Net).Cut)).
			withHeadline(atPrimary|atStandby, diagnose.NodeDown).withHeadline(atReplicatedMonitors, diagnose.MonitorDown),
		row("connections reset", atAll, networkFault((*cluster).processes, (*memnet.Net).Reset)),
		row("connections forgotten", atAll, networkFault((*cluster).processes, (*memnet.Net).DropConnState)),
		row("no new connections", atAll, func(c *cluster, name string) { c.net.Filter(name, true) }).
			withHeadline(atPrimary|atStandby, diagnose.NodePortBlocked).withHeadline(atOnlyMonitor, diagnose.MonitorsUnreachable),
		row("port drops everything", atAll|atSpare, func(c *cluster, name string) { c.closePort(name) }).
			withHeadline(atPrimary|atStandby|atSpare, diagnose.NodePortBlocked).
			withHeadline(atOnlyMonitor, diagnose.MonitorsUnreachable).withHeadline(atReplicatedMonitors, diagnose.MonitorDown),
		predictedFault{name: "slow link", targets: atAll, inject: linkFault(memnet.Link{Delay: 100 * time.Millisecond}), lateHeartbeats: true}.
			withHeadline(atOnlyMonitor, diagnose.FailoverUnavailable),
		row("large packets lost", atAll, linkFault(memnet.Link{MTU: 1300})).withOptionalHeadline(atNodes, diagnose.NodeNotReady),
		predictedFault{ // Established connections keep working, but a TLS handshake exceeds the MTU.
			name: "large packets lost, with encryption", targets: atMonitors, inject: linkFault(memnet.Link{MTU: 1300}),
			wantProblem: "new connections time out", secret: true,
		}.withHeadline(atCurrentLeader, diagnose.PartialPartition),
		row("resolver fails", atCurrentLeader, func(c *cluster, _ string) { c.net.SetResolver(memnet.ResolverFails) }).
			withSharedHeadline(atCurrentLeader, diagnose.PartialPartition),
		row("resolver times out", atCurrentLeader, func(c *cluster, _ string) { c.net.SetResolver(memnet.ResolverHangs) }).
			withSharedHeadline(atCurrentLeader, diagnose.PartialPartition),
		predictedFault{
			name: "certificate expired", targets: atAll, inject: whileDown((*cluster).useExpiringCertificate),
			wantProblem: "expired on", unhealthy: true, secret: true,
		}.withHeadline(atAll, diagnose.CertExpired),

		// The VIP. A process acquires its capabilities at startup.
		withVIPFault("VIP without carrier", injectVIPFault(noCarrier)).
			withHeadline(atPrimary|atStandby|atSpare, diagnose.VIPUnusable),
		withVIPFault("VIP without permission", whileDown(injectVIPFault(noPermission))).
			withHeadline(atPrimary|atStandby|atSpare, diagnose.VIPUnusable),
		withVIPFault("VIP filtered", injectVIPFault(filtered)).withSharedHeadline(atPrimary|atStandby, diagnose.VIPUnusable),

		// Operators.
		row("down while another is replaced", atReplicatedMonitors, (*cluster).missReplacement).
			withSharedHeadline(atReplicatedMonitors, diagnose.MonitorDown),
		row("replaced, and another is down", atReplicatedMonitors, (*cluster).replaceAndLoseAnother).
			withSharedHeadline(atReplicatedMonitors, diagnose.MonitorDown),
		quickFault("maintenance", atNodes, func(c *cluster, name string) { c.setMaintenance(name, true) }).
			withHeadline(atNodes, diagnose.NodeMaintenance),
		quickFault("removed", atNodes, func(c *cluster, name string) { c.remove(name + "?force=true") }).
			withOptionalHeadline(atNodes, diagnose.NodeRemoved),
		quickFault("priority 0", atPrimary|atStandby, whileDown((*cluster).requireNoPromotion)).
			withOptionalHeadline(atPrimary|atStandby, diagnose.FailoverUnavailable),
		quickFault("failover paused", atCurrentLeader, func(c *cluster, _ string) { c.pauseFailover(true) }).
			withHeadline(atCurrentLeader, diagnose.FailoverPaused),
		quickFault("late admin request", atCurrentLeader, (*cluster).sendExpiredPauseRequest),
		withProblem("name taken during a freeze", atNodes|atSpare, (*cluster).replaceDuringFreeze, quickSettleDelay, "another name").
			withHeadline(atNodes|atSpare, diagnose.NodeRejected),
	}
}

// whileDown returns a fault that crashes a process, applies change and restarts the process.
func whileDown(change func(c *cluster, name string)) func(*cluster, string) {
	return func(c *cluster, name string) {
		c.crashProcess(name)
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
	return networkFault((*cluster).processes, func(n *memnet.Net, a, b string) {
		n.SetLink(a, b, l)
		n.SetLink(b, a, l)
	})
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

func (c *cluster) processes() []string     { return slices.Concat(c.nodeNames(), c.monitorNames()) }
func (c *cluster) primaryAsList() []string { return []string{c.mapStatus().Primary} }

func (c *cluster) crashProcess(name string) {
	if c.nodes[name] == nil {
		c.crashMonitor(name)
	} else {
		c.crash(name)
	}
}

func (c *cluster) moveFromDeadMachine(name string) {
	c.powerOff(name)
	c.moveTo(name, otherHost)
	c.start(name)
}

func (c *cluster) moveAndStartBoth(name string) {
	whileDown(func(c *cluster, name string) { c.moveWithClone(name, otherHost) })(c, name)
	time.Sleep(time.Second)
	c.startExtraNode(name)
}

// moveAllMonitors moves all monitors to addresses that the nodes do not know.
func (c *cluster) moveAllMonitors(string) {
	for _, name := range c.monitorNames() {
		c.crashMonitor(name)
		c.moveTo(name, otherHost+"-"+name)
	}
	for _, name := range c.monitorNames() {
		c.startMonitor(name)
	}
}

func (c *cluster) restartFromBackup(name string) {
	backup := c.nodes[name].mem.Copy()
	c.mustPut("newer", "v")
	time.Sleep(200 * time.Millisecond) // Wait for a heartbeat to report the commit.
	whileDown(func(c *cluster, name string) { c.restore(name, backup) })(c, name)
}

func (c *cluster) restartMonitorFromBackup(name string) {
	whileDown((*cluster).copyMonitor)(c, name)
	time.Sleep(3 * time.Second) // Let the peers see a newer log, and the nodes a newer generation.
	whileDown((*cluster).restoreMonitor)(c, name)
}

// loseLastFile removes a node's last journal file, if it has any.
func (c *cluster) loseLastFile(name string) {
	mem := c.nodes[name].mem
	if all := listFiles(c.t, mem, "/data/maps"); len(all) > 0 {
		require.NoError(c.t, mem.Remove("lose", all[len(all)-1]))
	}
}

func (c *cluster) renameMonitorDataDir(name string) {
	require.NoError(c.t, os.Rename(c.monitorDir(name), c.monitorDir(name)+".gone"))
}

// makeReadOnlyAndProbe makes a disk read-only and waits for a disk probe. An earlier write would make the node exit,
// leaving the cause only in its log.
func (c *cluster) makeReadOnlyAndProbe(name string) {
	c.makeReadOnly(name)
	time.Sleep(1200 * time.Millisecond)
}

// breakDisk fails a node's probe writes, or all of a monitor's writes. Read-only checks still succeed.
func (c *cluster) breakDisk(name string) {
	if n := c.nodes[name]; n != nil {
		n.disk.FailAlways("disk probe", syscall.EIO)
	} else {
		c.logDisks[name].broken.Store(true)
	}
}

func (c *cluster) denyProbeDescriptors(name string) {
	c.nodes[name].disk.FailAlways("disk check", syscall.EMFILE)
	c.nodes[name].disk.FailAlways("disk probe", syscall.EMFILE)
}

// failOneSync fails the next fsync and triggers it with a write, because no status can predict a future error.
func (c *cluster) failOneSync(name string) {
	c.nodes[name].disk.Fail("journal sync", 1, syscall.EIO)
	c.put(c.loadTarget, "sync", "v")
}

// fillDisk fills a node's disk after the first disk probe, which creates the generation files.
func (c *cluster) fillDisk(name string) {
	time.Sleep(time.Second)
	mem := c.nodes[name].mem
	mem.SetCapacity(mem.Used())
}

// fillJournals fills all disks and then the journals' preallocated space. A node detects a full disk only when a write
// fails, so the standby is promoted after the first pass, and the second pass fills its journal too.
func (c *cluster) fillJournals(string) {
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

func (c *cluster) stallDisk(name string) {
	for _, operation := range diskOperations {
		c.t.Cleanup(c.nodes[name].disk.Stall(operation))
	}
}

func (c *cluster) slowDownDisk(name string) {
	for _, operation := range diskOperations {
		c.nodes[name].disk.Slow(operation, 100*time.Millisecond)
	}
}

// requireNoPromotion sets priority 0 for nodes started from now on.
func (c *cluster) requireNoPromotion(string) {
	c.opts.node = func(_ string, o *appnode.Options) { o.Priority = 0 }
}

// sendExpiredPauseRequest sends a request to pause failover to a monitor that is frozen until the request has timed out.
func (c *cluster) sendExpiredPauseRequest(name string) {
	url := monitorAt(name) + "/v1/config"
	c.http.adminWithStall(func() { c.freeze(name) }, http.MethodPatch, url, `{"paused":true}`)
	c.unfreeze(name)
}

// staleRegistryFault returns a fault that restores all monitors from older copies of their disks and then restarts them
// the given number of times.
func staleRegistryFault(restarts int) func(*cluster, string) {
	return func(c *cluster, _ string) {
		c.copyRegistry()
		c.restartMonitors(c.restoreMonitor)
		for range restarts {
			c.awaitStaleRegistry()
			c.restartMonitors(nil)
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
func (c *cluster) fillCopyOnWriteDisk(name string) {
	c.nodes[name].mem.CopyOnWrite()
	c.fillDisk(name)
}

func (c *cluster) hangLog(name string) { c.slowLogs(hungLatency, name) }

func injectVIPFault(fault vipFault) func(*cluster, string) {
	return func(c *cluster, name string) { vipCluster{c, c.lan}.setFault(name, fault) }
}

// useExpiringCertificate makes a process's next start use a -tls-cert that expires in one second.
func (c *cluster) useExpiringCertificate(name string) {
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
func (c *cluster) startNewMonitor() {
	c.startMonitor(newMonitor)
	c.t.Cleanup(func() { c.crashMonitor(newMonitor) })
	time.Sleep(2 * time.Second) // Let the others elect a leader and the new monitor contact them.
}

func (c *cluster) adminAtLeader(method, path, body string) response {
	return c.http.send(method, monitorAt(c.leader())+path, body)
}

// otherFollower returns a follower other than name.
func (c *cluster) otherFollower(name string) string {
	return slices.DeleteFunc(c.followers(), func(n string) bool { return n == name })[0]
}

// missReplacement stops a monitor while an operator tries to replace another, ignoring the responses. The leader then
// crashes and the stopped monitor returns.
func (c *cluster) missReplacement(name string) {
	c.stopMonitor(name)
	c.startNewMonitor()
	c.adminAtLeader(http.MethodPost, wire.PathMonitors, c.addMonitorBody(newMonitor))
	c.adminAtLeader(http.MethodDelete, wire.PathMonitors+"/"+c.otherFollower(name), "")
	c.crashMonitor(c.leader())
	c.startMonitor(name)
}

// replaceAndLoseAnother replaces a dead monitor in the correct order, and then crashes another so that the quorum
// depends on the new one.
func (c *cluster) replaceAndLoseAnother(name string) {
	c.crashMonitor(name)
	c.startNewMonitor()
	require.Empty(c.t, c.adminAtLeader(http.MethodDelete, wire.PathMonitors+"/"+name, "").code())
	require.Empty(c.t, c.adminAtLeader(http.MethodPost, wire.PathMonitors, c.addMonitorBody(newMonitor)).code())
	c.waitReady(newMonitor)
	c.crashMonitor(c.otherFollower(name))
}
