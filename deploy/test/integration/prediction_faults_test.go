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
	name   string
	at     processKinds
	inject func(c *cluster, name string) // receives the process name; the fault is never healed
	settle time.Duration                 // 0 means settleDelay
	named  string                        // if set, text that some status must list as a problem
	// unhealthy is set if the health check must exit nonzero for every process.
	unhealthy bool
	// secret enables the cluster secret, and virtual enables a VIP.
	secret, virtual bool
	// lateHeartbeats is set if the process's heartbeats are so delayed that the monitor prefers any other standby.
	lateHeartbeats bool
	headlines      []headline // see [predictedFault.shows]
}

// monitorProbeDelay is long enough for a monitor to run a read-only disk check and for its peers to learn the result.
const monitorProbeDelay = 4 * time.Second

// quietDiskDelay is long enough for an idle cluster to detect a disk fault that only a write reveals: one minute until
// the next generation increment, plus time to react.
const quietDiskDelay = time.Minute + quickSettleDelay

// addressDelay is long enough for the nodes to detect that the VIP is unreachable.
const addressDelay = 8 * time.Second

// predictedFaults returns the cases of [TestPredictions]. Add one for each new kind of fault.
func predictedFaults() []predictedFault {
	type inject = func(c *cluster, name string)
	row := func(name string, at processKinds, do inject) predictedFault {
		return predictedFault{name: name, at: at, inject: do}
	}
	quick := func(name string, at processKinds, do inject) predictedFault {
		return predictedFault{name: name, at: at, inject: do, settle: quickSettleDelay}
	}
	named := func(name string, at processKinds, do inject, settle time.Duration, text string) predictedFault {
		return predictedFault{name: name, at: at, inject: do, settle: settle, named: text}
	}
	virtual := func(name string, do inject) predictedFault {
		return predictedFault{name: name, at: atPrimary | atStandby | atSpare, inject: do, settle: addressDelay, virtual: true}
	}
	return []predictedFault{
		quick("no fault", once, func(*cluster, string) {}),

		// Processes and machines.
		quick("crashed", atAll|atSpare, (*cluster).crashProcess).
			shows(atNodes|atSpare, diagnose.NodeDown).
			shows(atOnlyMonitor, diagnose.MonitorsUnreachable).shows(atThree, diagnose.MonitorDown),
		quick("stopped", atAll, (*cluster).stopProcess).
			shows(atNodes, diagnose.NodeDown).
			shows(atOnlyMonitor, diagnose.MonitorsUnreachable).shows(atThree, diagnose.MonitorDown),
		row("frozen", atAll, (*cluster).freeze).
			shows(atPrimary|atStandby, diagnose.NodeDown).
			shows(atOnlyMonitor, diagnose.MonitorsUnreachable).shows(atThree, diagnose.MonitorDown),
		quick("power loss", atNodes, (*cluster).powerOff).shows(atPrimary|atStandby, diagnose.NodeDown),
		quick("restarted", atAll, whileDown(func(*cluster, string) {})),
		quick("moved", atAll, whileDown(func(c *cluster, name string) { c.moveTo(name, elsewhere) })),
		quick("moved from a dead machine", atNodes, (*cluster).moveFromDeadMachine).
			shows(atPrimary|atStandby, diagnose.NodeDown),
		quick("moved, and the old host returns", atNodes, (*cluster).moveAndStartBoth),
		quick("copied", atNodes, func(c *cluster, name string) { c.startClone(name, name, elsewhere) }),
		quick("cloned under another name", atNodes, func(c *cluster, n string) { c.startClone(n, "other", elsewhere) }),
		quick("all monitors down", atLeader, everyMonitor((*cluster).crashMonitorOf)).
			shows(atLeader, diagnose.MonitorsUnreachable),
		quick("all monitors moved", atLeader, (*cluster).moveAllMonitors),

		// Data directories.
		quick("empty disk", atNodes, whileDown((*cluster).wipe)),
		quick("old copy", atNodes, (*cluster).returnFromBackup),
		quick("file lost", atNodes, whileDown((*cluster).loseLastFile)),
		quick("journal corrupt", atNodes, whileDown(func(c *cluster, n string) { c.markJournalCorrupt(n, protocol.DefaultMap) })),
		quick("last record corrupt", atNodes, whileDown((*cluster).corruptLastRecord)),
		named("repair fails", atStandby, (*cluster).corruptAndBlockRepair, time.Minute+settleDelay, "is repairing").
			shows(atStandby, diagnose.JournalRepairing),
		quick("directory renamed", atNodes, (*cluster).renameDataDir).shows(atNodes, diagnose.NodeDown),
		quick("empty disk", atMonitors, whileDown((*cluster).wipeMonitor)).shows(atOnlyMonitor, diagnose.RegistryLost),
		quick("log lost", atMonitors, whileDown(func(c *cluster, name string) { c.removeMonitorFiles(name, "registry.db") })).
			shows(atOnlyMonitor, diagnose.RegistryLost),
		quick("old copy", atMonitors, (*cluster).returnMonitorFromBackup).
			shows(atOnlyMonitor, diagnose.FailoverUnavailable),
		quick("registry lost", atLeader, func(c *cluster, _ string) { c.loseRegistry() }).
			shows(atLeader, diagnose.RegistryLost),
		named("directory renamed", atMonitors, (*cluster).renameMonitorDataDir, monitorProbeDelay, "was deleted").
			shows(atMonitors, diagnose.DiskFailed),
		quick("stale registry", once, oldRegistry(0)).shows(once, diagnose.FailoverUnavailable),
		quick("stale registry after many restarts", atOnlyMonitor, oldRegistry(registry.MaxGenerations+2)).
			shows(once, diagnose.FailoverUnavailable),
		quick("with an empty standby", atAsyncStandby, emptied((*cluster).standbys)),
		quick("with an empty primary", atAsyncStandby, emptied((*cluster).primaryAsList)),
		quick("with only empty nodes", atAsyncStandby, emptied(func(c *cluster) []string { return c.mapStatus().InSync })).
			showsAny(atAsyncStandby, diagnose.NodeDataMissing),

		// Disks.
		named("read-only", atNodes|atSpare, (*cluster).makeReadOnlyAndProbe, quickSettleDelay, syscall.EROFS.Error()).
			shows(atNodes|atSpare, diagnose.DiskFailed),
		named("read-only", atMonitors, (*cluster).makeReadOnly, monitorProbeDelay, "has a failed disk").
			shows(atMonitors, diagnose.DiskFailed),
		named("all nodes read-only", once, everyNode((*cluster).makeReadOnlyAndProbe), quickSettleDelay, syscall.EROFS.Error()).
			showsAny(once, diagnose.DiskFailed),
		named("all monitors read-only", atLeader, everyMonitor((*cluster).makeReadOnly), monitorProbeDelay, "has a failed disk").
			showsAny(atLeader, diagnose.DiskFailed),
		named("writes fail", atAll, (*cluster).breakDisk, quietDiskDelay, syscall.EIO.Error()).
			shows(atAll, diagnose.DiskFailed),
		quick("probe lacks descriptors", atNodes, (*cluster).denyProbeDescriptors),
		quick("one sync fails", atNodes, (*cluster).failOneSync).shows(atNodes, diagnose.NodeDown),
		quick("segment allocation fails", atNodes, failingOperation(allocateOperation, syscall.ENOSPC)).
			mayShow(atNodes, diagnose.DiskFull),
		quick("full", atNodes, (*cluster).fillDisk).mayShow(atNodes, diagnose.DiskFull),
		named("full copy-on-write disk", atNodes, (*cluster).fillCopyingDisk, quietDiskDelay, "").
			shows(atNodes, diagnose.DiskFull),
		quick("all disks full", once, everyNode((*cluster).fillDisk)).mayShow(once, diagnose.DiskFull),
		quick("all disks and journals full", once, (*cluster).fillJournals).showsAny(once, diagnose.DiskFull),
		named("disk hangs", atNodes, (*cluster).stallDisk, quietDiskDelay, "").shows(atNodes, diagnose.DiskSlow),
		named("disk hangs", atMonitors, (*cluster).hangLog, quietDiskDelay, "disk").shows(atMonitors, diagnose.DiskSlow),
		named("all monitors' disks hang", atLeader, everyMonitor((*cluster).hangLog), quietDiskDelay, "disk").
			showsAny(atLeader, diagnose.DiskSlow),
		quick("disk slow", atNodes, (*cluster).slowDownDisk),

		// The network.
		row("isolated", atAll|atSpare, networkFault((*cluster).processes, (*memnet.Net).CutBoth)).
			shows(atPrimary|atStandby|atSpare, diagnose.NodeDown).
			showsAny(atOnlyMonitor, diagnose.NodeDown).shows(atThree, diagnose.MonitorDown),
		row("partitioned from the nodes", atAll, networkFault((*cluster).names, (*memnet.Net).CutBoth)).
			showsAny(atOnlyMonitor, diagnose.NodeDown).showsAny(atPrimary|atStandby, diagnose.ReplicationFailing),
		row("partitioned from the monitors", atAll&^atOnlyMonitor, networkFault((*cluster).monitorNames, (*memnet.Net).CutBoth)).
			shows(atPrimary|atStandby, diagnose.NodeDown).shows(atThree, diagnose.MonitorDown),
		row("partitioned from the primary", atAll&^atPrimary, networkFault((*cluster).primaryAsList, (*memnet.Net).CutBoth)).
			showsAny(atOnlyMonitor, diagnose.NodeDown).shows(atStandby, diagnose.ReplicationFailing),
		row("partitioned from the standby", atMonitors, networkFault((*cluster).standbys, (*memnet.Net).CutBoth)).
			showsAny(once, diagnose.NodeDown),
		row("sends nothing to nodes", atAll, networkFault((*cluster).names, (*memnet.Net).Cut)).
			showsAny(atOnlyMonitor, diagnose.NodeDown).showsAny(atPrimary|atStandby, diagnose.ReplicationFailing),
		row("sends nothing to monitors", atAll&^atOnlyMonitor, networkFault((*cluster).monitorNames, (*memnet.Net).Cut)).
			shows(atPrimary|atStandby, diagnose.NodeDown).shows(atThree, diagnose.MonitorDown),
		row("connections reset", atAll, networkFault((*cluster).processes, (*memnet.Net).Reset)),
		row("connections forgotten", atAll, networkFault((*cluster).processes, (*memnet.Net).Forget)),
		row("no new connections", atAll, func(c *cluster, name string) { c.net.Filter(name, true) }).
			shows(atPrimary|atStandby, diagnose.NodePortBlocked).shows(atOnlyMonitor, diagnose.MonitorsUnreachable),
		row("port drops everything", atAll|atSpare, func(c *cluster, name string) { c.closePort(name) }).
			shows(atPrimary|atStandby|atSpare, diagnose.NodePortBlocked).
			shows(atOnlyMonitor, diagnose.MonitorsUnreachable).shows(atThree, diagnose.MonitorDown),
		predictedFault{name: "slow link", at: atAll, inject: behindLink(memnet.Link{Delay: 100 * time.Millisecond}), lateHeartbeats: true}.
			shows(atOnlyMonitor, diagnose.FailoverUnavailable),
		row("large packets lost", atAll, behindLink(memnet.Link{MTU: 1300})).mayShow(atNodes, diagnose.NodeNotReady),
		predictedFault{ // Established connections keep working, but a TLS handshake exceeds the MTU.
			name: "large packets lost, with encryption", at: atMonitors, inject: behindLink(memnet.Link{MTU: 1300}),
			named: "new connections time out", secret: true,
		}.shows(once, diagnose.PartialPartition),
		row("resolver fails", once, func(c *cluster, _ string) { c.net.SetResolver(memnet.ResolverFails) }).
			showsAny(once, diagnose.PartialPartition),
		row("resolver times out", once, func(c *cluster, _ string) { c.net.SetResolver(memnet.ResolverHangs) }).
			showsAny(once, diagnose.PartialPartition),
		predictedFault{
			name: "certificate expired", at: atAll, inject: whileDown((*cluster).giveShortCertificate),
			named: "expired on", unhealthy: true, secret: true,
		}.shows(atAll, diagnose.CertExpired),

		// The VIP. A process acquires its capabilities at startup.
		virtual("VIP without carrier", addressFaultOf(noCarrier)).
			shows(atPrimary|atStandby|atSpare, diagnose.VIPUnusable),
		virtual("VIP without permission", whileDown(addressFaultOf(noPermission))).
			shows(atPrimary|atStandby|atSpare, diagnose.VIPUnusable),
		virtual("VIP filtered", addressFaultOf(filtered)).showsAny(atPrimary|atStandby, diagnose.VIPUnusable),

		// Operators.
		row("down while another is replaced", atThree, (*cluster).missReplacement).
			showsAny(atThree, diagnose.MonitorDown),
		row("replaced, and another is down", atThree, (*cluster).replaceAndLoseAnother).
			showsAny(atThree, diagnose.MonitorDown),
		quick("maintenance", atNodes, func(c *cluster, name string) { c.maintain(name, true) }).
			shows(atNodes, diagnose.NodeMaintenance),
		quick("removed", atNodes, func(c *cluster, name string) { c.remove(name + "?force=true") }).
			mayShow(atNodes, diagnose.NodeRemoved),
		quick("priority 0", atPrimary|atStandby, whileDown((*cluster).neverPromote)).
			mayShow(atPrimary|atStandby, diagnose.FailoverUnavailable),
		quick("failover paused", once, func(c *cluster, _ string) { c.pauseFailover(true) }).
			shows(once, diagnose.FailoverPaused),
		quick("late admin request", once, (*cluster).pauseTooLate),
		named("name taken during a freeze", atNodes|atSpare, (*cluster).takeNameDuringFreeze, quickSettleDelay, "another name").
			shows(atNodes|atSpare, diagnose.NodeRejected),
	}
}

// whileDown returns a fault that crashes a process, applies change and restarts the process.
func whileDown(change func(c *cluster, name string)) func(*cluster, string) {
	return func(c *cluster, name string) {
		c.crashProcess(name)
		change(c, name)
		if c.nodes[name] == nil {
			c.startMonitorOf(name)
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

// behindLink returns a fault that applies l between a process and all others.
func behindLink(l memnet.Link) func(*cluster, string) {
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
	return everyOf((*cluster).names, fault)
}

func everyMonitor(fault func(*cluster, string)) func(*cluster, string) {
	return everyOf((*cluster).monitorNames, fault)
}

func everyOf(names func(*cluster) []string, fault func(*cluster, string)) func(*cluster, string) {
	return func(c *cluster, _ string) {
		for _, name := range names(c) {
			fault(c, name)
		}
	}
}

func (c *cluster) processes() []string     { return slices.Concat(c.names(), c.monitorNames()) }
func (c *cluster) primaryAsList() []string { return []string{c.mapStatus().Primary} }

func (c *cluster) crashProcess(name string) {
	if c.nodes[name] == nil {
		c.crashMonitorOf(name)
	} else {
		c.crash(name)
	}
}

func (c *cluster) moveFromDeadMachine(name string) {
	c.powerOff(name)
	c.moveTo(name, elsewhere)
	c.start(name)
}

func (c *cluster) moveAndStartBoth(name string) {
	whileDown(func(c *cluster, name string) { c.moveAway(name, elsewhere) })(c, name)
	time.Sleep(time.Second)
	c.startExtraNode(name)
}

// moveAllMonitors moves all monitors to addresses that the nodes do not know.
func (c *cluster) moveAllMonitors(string) {
	for _, name := range c.monitorNames() {
		c.crashMonitorOf(name)
		c.moveTo(name, elsewhere+"-"+name)
	}
	for _, name := range c.monitorNames() {
		c.startMonitorOf(name)
	}
}

func (c *cluster) returnFromBackup(name string) {
	backup := c.nodes[name].mem.Copy()
	c.mustPut("newer", "v")
	time.Sleep(200 * time.Millisecond) // Wait for a heartbeat to report the commit.
	whileDown(func(c *cluster, name string) { c.restore(name, backup) })(c, name)
}

func (c *cluster) returnMonitorFromBackup(name string) {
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
	c.put(c.via, "sync", "v")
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
			if c.http.put(c.via, fmt.Sprint("filler-", pass, "-", i), strings.Repeat("x", size)).code() != "" {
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

// neverPromote sets priority 0 for nodes started from now on.
func (c *cluster) neverPromote(string) {
	c.opts.node = func(_ string, o *appnode.Options) { o.Priority = 0 }
}

// pauseTooLate sends a request to pause failover to a monitor that is frozen until the request has timed out.
func (c *cluster) pauseTooLate(name string) {
	url := monitorAt(name) + "/v1/config"
	c.http.adminWithHang(func() { c.freeze(name) }, http.MethodPatch, url, `{"paused":true}`)
	c.unfreeze(name)
}

// oldRegistry returns a fault that restores all monitors from older copies of their disks and then restarts them the
// given number of times.
func oldRegistry(restarts int) func(*cluster, string) {
	return func(c *cluster, _ string) {
		c.copyRegistry()
		c.restartMonitors(c.restoreMonitor)
		for range restarts {
			c.awaitStaleRegistry()
			c.restartMonitors(nil)
		}
	}
}

// emptied returns a fault that crashes the selected nodes together and restarts them with empty disks.
func emptied(which func(*cluster) []string) func(*cluster, string) {
	return func(c *cluster, _ string) {
		names := which(c)
		for _, name := range names {
			c.crash(name)
		}
		for _, name := range names {
			c.wipe(name)
			c.start(name)
		}
	}
}

// fillCopyingDisk fills a copy-on-write disk, on which even writes to the journal's preallocated space fail.
func (c *cluster) fillCopyingDisk(name string) {
	c.nodes[name].mem.CopyOnWrite()
	c.fillDisk(name)
}

func (c *cluster) hangLog(name string) { c.slowLogs(hung, name) }

func addressFaultOf(fault addressFault) func(*cluster, string) {
	return func(c *cluster, name string) { vipCluster{c, c.lan}.setFault(name, fault) }
}

// giveShortCertificate makes a process's next start use a -tls-cert that expires in one second.
func (c *cluster) giveShortCertificate(name string) {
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
	c.startMonitorOf(newMonitor)
	c.t.Cleanup(func() { c.crashMonitorOf(newMonitor) })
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
	c.stopMonitorOf(name)
	c.startNewMonitor()
	c.adminAtLeader(http.MethodPost, wire.PathMonitors, c.addMonitorBody(newMonitor))
	c.adminAtLeader(http.MethodDelete, wire.PathMonitors+"/"+c.otherFollower(name), "")
	c.crashMonitorOf(c.leader())
	c.startMonitorOf(name)
}

// replaceAndLoseAnother replaces a dead monitor in the correct order, and then crashes another so that the quorum
// depends on the new one.
func (c *cluster) replaceAndLoseAnother(name string) {
	c.crashMonitorOf(name)
	c.startNewMonitor()
	require.Empty(c.t, c.adminAtLeader(http.MethodDelete, wire.PathMonitors+"/"+name, "").code())
	require.Empty(c.t, c.adminAtLeader(http.MethodPost, wire.PathMonitors, c.addMonitorBody(newMonitor)).code())
	c.waitReady(newMonitor)
	c.crashMonitorOf(c.otherFollower(name))
}
