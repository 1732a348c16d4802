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

// predictedFault is a row of [TestPredictions].
type predictedFault struct {
	name   string
	at     processKinds
	inject func(c *cluster, name string) // gets the name of the process; the fault is never undone
	settle time.Duration                 // 0: settleDelay
	named  string                        // a text that the problems of a status must have; "": none
	// unhealthy is true if the health check must not end with 0 at any process.
	unhealthy bool
	// secret gives the cluster a secret, and virtual a virtual address.
	secret, virtual bool
	// lateHeartbeats is true if the process is heard so late that the monitor prefers another standby, if there is one.
	lateHeartbeats bool
	headlines      []headline // see [predictedFault.shows]
}

// monitorProbeDelay is the time in which a monitor checks its disk without a write, and the others learn the result.
const monitorProbeDelay = 4 * time.Second

// quietDiskDelay is the time in which an idle cluster notices a fault of a disk that only a write shows: the
// minute until the next stamp, and the time for the consequences.
const quietDiskDelay = time.Minute + quickSettleDelay

// addressDelay is the time in which the nodes find that they get no answer at the virtual address.
const addressDelay = 8 * time.Second

// predictedFaults returns the table of [TestPredictions]. Each new kind of fault gets a row.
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
		quick("without power", atNodes, (*cluster).powerOff).shows(atPrimary|atStandby, diagnose.NodeDown),
		quick("restarted", atAll, whileDown(func(*cluster, string) {})),
		quick("moved", atAll, whileDown(func(c *cluster, name string) { c.moveTo(name, elsewhere) })),
		quick("moved from a dead machine", atNodes, (*cluster).moveFromDeadMachine).
			shows(atPrimary|atStandby, diagnose.NodeDown),
		quick("moved, and the old host returns", atNodes, (*cluster).moveAndStartBoth),
		quick("copied", atNodes, func(c *cluster, name string) { c.startClone(name, name, elsewhere) }),
		quick("copied under another name", atNodes, func(c *cluster, n string) { c.startClone(n, "other", elsewhere) }),
		quick("all monitors down", atLeader, everyMonitor((*cluster).crashMonitorOf)).
			shows(atLeader, diagnose.MonitorsUnreachable),
		quick("all monitors moved", atLeader, (*cluster).moveAllMonitors),

		// Data directories.
		quick("empty disk", atNodes, whileDown((*cluster).wipe)),
		quick("old copy", atNodes, (*cluster).returnFromBackup),
		quick("file lost", atNodes, whileDown((*cluster).loseLastFile)),
		quick("journal damaged", atNodes, whileDown(func(c *cluster, n string) { c.markJournalCorrupt(n, protocol.DefaultMap) })),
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
		quick("registry is an old copy", once, oldRegistry(0)).shows(once, diagnose.FailoverUnavailable),
		quick("registry is an old copy, after many starts", atOnlyMonitor, oldRegistry(registry.MaxGenerations+2)).
			shows(once, diagnose.FailoverUnavailable),
		quick("beside an empty standby", atAsyncStandby, emptied((*cluster).standbys)),
		quick("beside an empty primary", atAsyncStandby, emptied((*cluster).primaryAsList)),
		quick("beside empty nodes only", atAsyncStandby, emptied(func(c *cluster) []string { return c.mapStatus().InSync })).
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
		quick("no room for a segment", atNodes, failingOperation(allocateOperation, syscall.ENOSPC)).
			mayShow(atNodes, diagnose.DiskFull),
		quick("full", atNodes, (*cluster).fillDisk).mayShow(atNodes, diagnose.DiskFull),
		named("full, and copies on write", atNodes, (*cluster).fillCopyingDisk, quietDiskDelay, "").
			shows(atNodes, diagnose.DiskFull),
		quick("all disks full", once, everyNode((*cluster).fillDisk)).mayShow(once, diagnose.DiskFull),
		quick("all disks and journals full", once, (*cluster).fillJournals).showsAny(once, diagnose.DiskFull),
		named("disk hangs", atNodes, (*cluster).stallDisk, quietDiskDelay, "").shows(atNodes, diagnose.DiskSlow),
		named("disk hangs", atMonitors, (*cluster).hangLog, quietDiskDelay, "disk").shows(atMonitors, diagnose.DiskSlow),
		named("all monitors' disks hang", atLeader, everyMonitor((*cluster).hangLog), quietDiskDelay, "disk").
			showsAny(atLeader, diagnose.DiskSlow),
		quick("disk slow", atNodes, (*cluster).slowDownDisk),

		// The network.
		row("cut off", atAll|atSpare, networkFault((*cluster).processes, (*memnet.Net).CutBoth)).
			shows(atPrimary|atStandby|atSpare, diagnose.NodeDown).
			showsAny(atOnlyMonitor, diagnose.NodeDown).shows(atThree, diagnose.MonitorDown),
		row("cut from the nodes", atAll, networkFault((*cluster).names, (*memnet.Net).CutBoth)).
			showsAny(atOnlyMonitor, diagnose.NodeDown).showsAny(atPrimary|atStandby, diagnose.ReplicationFailing),
		row("cut from the monitors", atAll&^atOnlyMonitor, networkFault((*cluster).monitorNames, (*memnet.Net).CutBoth)).
			shows(atPrimary|atStandby, diagnose.NodeDown).shows(atThree, diagnose.MonitorDown),
		row("cut from the primary", atAll&^atPrimary, networkFault((*cluster).primaryAsList, (*memnet.Net).CutBoth)).
			showsAny(atOnlyMonitor, diagnose.NodeDown).shows(atStandby, diagnose.ReplicationFailing),
		row("cut from the standby", atMonitors, networkFault((*cluster).standbys, (*memnet.Net).CutBoth)).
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
		predictedFault{ // Connections that exist go on, but a handshake does not fit.
			name: "large packets lost, with encryption", at: atMonitors, inject: behindLink(memnet.Link{MTU: 1300}),
			named: "new connections time out", secret: true,
		}.shows(once, diagnose.PartialPartition),
		row("resolver fails", once, func(c *cluster, _ string) { c.net.SetResolver(memnet.ResolverFails) }).
			showsAny(once, diagnose.PartialPartition),
		row("resolver silent", once, func(c *cluster, _ string) { c.net.SetResolver(memnet.ResolverSilent) }).
			showsAny(once, diagnose.PartialPartition),
		predictedFault{
			name: "certificate expired", at: atAll, inject: whileDown((*cluster).giveShortCertificate),
			named: "expired on", unhealthy: true, secret: true,
		}.shows(atAll, diagnose.CertExpired),

		// The virtual address. A process gets its rights when it starts.
		virtual("address without carrier", addressFaultOf(noCarrier)).
			shows(atPrimary|atStandby|atSpare, diagnose.VIPUnusable),
		virtual("address without rights", whileDown(addressFaultOf(noPermission))).
			shows(atPrimary|atStandby|atSpare, diagnose.VIPUnusable),
		virtual("address filtered", addressFaultOf(filtered)).showsAny(atPrimary|atStandby, diagnose.VIPUnusable),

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
		quick("order too late", once, (*cluster).pauseTooLate),
		named("name taken during a freeze", atNodes|atSpare, (*cluster).takeNameDuringFreeze, quickSettleDelay, "another name").
			shows(atNodes|atSpare, diagnose.NodeRejected),
	}
}

// whileDown returns a fault that crashes a process, makes a change, and starts the process again.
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

// networkFault returns a fault of the network between a process and each of some others.
func networkFault(others func(*cluster) []string, harm func(n *memnet.Net, from, to string)) func(*cluster, string) {
	return func(c *cluster, name string) {
		for _, other := range others(c) {
			if other != name {
				harm(c.net, name, other)
			}
		}
	}
}

// behindLink returns a fault that puts a link between a process and all others.
func behindLink(l memnet.Link) func(*cluster, string) {
	return networkFault((*cluster).processes, func(n *memnet.Net, a, b string) {
		n.SetLink(a, b, l)
		n.SetLink(b, a, l)
	})
}

// failingOperation returns a fault with which an operation of a node's disk always fails.
func failingOperation(operation string, err error) func(*cluster, string) {
	return func(c *cluster, name string) { c.nodes[name].disk.FailAlways(operation, err) }
}

// everyNode returns a fault that hits all nodes, and everyMonitor one that hits all monitors.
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

// moveAllMonitors gives all monitors new addresses, which the nodes do not know.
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
	time.Sleep(200 * time.Millisecond) // The commit is in a heartbeat.
	whileDown(func(c *cluster, name string) { c.restore(name, backup) })(c, name)
}

func (c *cluster) returnMonitorFromBackup(name string) {
	whileDown((*cluster).copyMonitor)(c, name)
	time.Sleep(3 * time.Second) // The others have learned of a newer log, and the nodes of a newer stamp.
	whileDown((*cluster).restoreMonitor)(c, name)
}

// loseLastFile removes the last file of a node's directory that is part of a journal, if there is one.
func (c *cluster) loseLastFile(name string) {
	mem := c.nodes[name].mem
	if all := listFiles(c.t, mem, "/data/maps"); len(all) > 0 {
		require.NoError(c.t, mem.Remove("lose", all[len(all)-1]))
	}
}

func (c *cluster) renameMonitorDataDir(name string) {
	require.NoError(c.t, os.Rename(c.monitorDir(name), c.monitorDir(name)+".gone"))
}

// makeReadOnlyAndProbe waits for a probe. A write before it would end the node, and only its log would have the cause.
func (c *cluster) makeReadOnlyAndProbe(name string) {
	c.makeReadOnly(name)
	time.Sleep(1200 * time.Millisecond)
}

// breakDisk makes the writes of a node's probe fail, or all those of a monitor. Checks without a write still succeed.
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

// failOneSync also writes, because no status can know of an error that is still to come.
func (c *cluster) failOneSync(name string) {
	c.nodes[name].disk.Fail("journal sync", 1, syscall.EIO)
	c.put(c.via, "sync", "v")
}

// fillDisk waits for the first round of the probe, which creates the files of the stamp.
func (c *cluster) fillDisk(name string) {
	time.Sleep(time.Second)
	mem := c.nodes[name].mem
	mem.SetCapacity(mem.Used())
}

// fillJournals fills all disks, and then the room that the journals have prepared. A node knows that its disk is full
// only once a write has found no room. So the standby takes over first, and its journal is filled too.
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

// neverPromote gives a node priority 0 from its next start on.
func (c *cluster) neverPromote(string) {
	c.opts.node = func(_ string, o *appnode.Options) { o.Priority = 0 }
}

// pauseTooLate orders a pause of failover from a monitor that hangs until the operator has given up.
func (c *cluster) pauseTooLate(name string) {
	url := monitorAt(name) + "/v1/config"
	c.http.adminWithHang(func() { c.freeze(name) }, http.MethodPatch, url, `{"paused":true}`)
	c.unfreeze(name)
}

// oldRegistry returns a fault with which all monitors get older copies of their disks, and then restart so often.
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

// emptied returns a fault with which some nodes end together, and return with empty disks.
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

// fillCopyingDisk leaves no room for any write: on such a disk, even the room that a journal has prepared is of no use.
func (c *cluster) fillCopyingDisk(name string) {
	c.nodes[name].mem.CopyOnWrite()
	c.fillDisk(name)
}

func (c *cluster) hangLog(name string) { c.slowLogs(hung, name) }

func addressFaultOf(fault addressFault) func(*cluster, string) {
	return func(c *cluster, name string) { vipCluster{c, c.lan}.setFault(name, fault) }
}

// giveShortCertificate gives a process a -tls-cert from its next start on, which expires in a second.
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

// startNewMonitor starts a monitor that is to be added, and ends it with the test.
func (c *cluster) startNewMonitor() {
	c.startMonitorOf(newMonitor)
	c.t.Cleanup(func() { c.crashMonitorOf(newMonitor) })
	time.Sleep(2 * time.Second) // The others have a leader, and the new one has met them.
}

func (c *cluster) adminAtLeader(method, path, body string) response {
	return c.http.send(method, monitorAt(c.leader())+path, body)
}

// otherFollower returns a monitor that does not lead, and is not the named one.
func (c *cluster) otherFollower(name string) string {
	return slices.DeleteFunc(c.followers(), func(n string) bool { return n == name })[0]
}

// missReplacement stops a monitor while an operator tries to replace another, whatever the answers are. Then the
// leader fails, and the first returns.
func (c *cluster) missReplacement(name string) {
	c.stopMonitorOf(name)
	c.startNewMonitor()
	c.adminAtLeader(http.MethodPost, wire.PathMonitors, c.addMonitorBody(newMonitor))
	c.adminAtLeader(http.MethodDelete, wire.PathMonitors+"/"+c.otherFollower(name), "")
	c.crashMonitorOf(c.leader())
	c.startMonitorOf(name)
}

// replaceAndLoseAnother replaces a dead monitor in the right order. Then the majority needs the new one.
func (c *cluster) replaceAndLoseAnother(name string) {
	c.crashMonitorOf(name)
	c.startNewMonitor()
	require.Empty(c.t, c.adminAtLeader(http.MethodDelete, wire.PathMonitors+"/"+name, "").code())
	require.Empty(c.t, c.adminAtLeader(http.MethodPost, wire.PathMonitors, c.addMonitorBody(newMonitor)).code())
	c.waitReady(newMonitor)
	c.crashMonitorOf(c.otherFollower(name))
}
