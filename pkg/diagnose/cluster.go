package diagnose

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// maxBackupAge allows a daily backup to be several hours late.
const maxBackupAge = 48 * time.Hour

var clusterSubject = Subject{Kind: KindCluster}

func (c *checker) checkCluster() {
	switch nodesWithData := c.NodesForRebuild(); {
	case c.Cluster.Cluster == "":
		c.add(Finding{
			Code: ClusterUnknown, Subject: clusterSubject, Title: "the state of the cluster is unknown",
			Message: cmp.Or(c.NotJoinedReason, wire.NoClusterState),
		})
	case len(nodesWithData) > 0:
		c.suggest(RegistryLost, clusterSubject,
			"this monitor is new, and does not know the cluster whose data is on "+strings.Join(nodesWithData, ", "),
			"check its data disk and the nodes' --monitors. If nodes are lost too, see docs/disaster-recovery.md. "+
				"If it replaces a lost monitor, start all nodes and run", "understudy cluster recover --reason 'monitor replaced'")
	case len(c.Nodes) == 0:
		c.suggest(NoNodes, clusterSubject, "no node has joined yet", "add two with", "understudy join")
	case len(c.Maps) == 0:
		c.report(NoNodes, clusterSubject, nil, "there is no map yet", "wait until the monitors have created it")
	}
	if c.SourceNode != "" {
		c.report(MonitorsUnreachable, clusterSubject, nil, c.SourceNode+" cannot reach any monitor",
			"this status is its local view. Check that the monitors are running and connected")
	}
	if c.Settings.Paused {
		c.suggest(FailoverPaused, clusterSubject, "automatic failover is paused",
			"resume it with", "understudy config set paused=false")
	}
	// A cluster that has never been backed up may be new, or used only for testing.
	if !c.LastBackup.IsZero() && c.now.Sub(c.LastBackup) > maxBackupAge {
		c.suggest(BackupOverdue, clusterSubject, "there was no complete backup for more than two days",
			"check the backup job, or run", "understudy backup save FILE")
	}
}

// checkMaps records at most one availability finding per map, because each case implies the later ones.
func (c *checker) checkMaps() {
	monitorFault := c.monitorFault()
	for _, m := range c.Maps {
		f := Finding{Subject: Subject{KindMap, m.Name}, Command: "understudy failover --dry-run"}
		replicas, detail := len(m.InSync), m.Failover.Reason
		if m.Name == wire.ProgressMap {
			c.add(Finding{
				Code: RestoreIncomplete, Subject: clusterSubject, Title: "the restore of the cluster is not finished",
				Message: wire.RestoreUnfinished,
			})
		} else if m.Hidden {
			c.report(MapHidden, f.Subject, nil, "not visible until its restore is finished",
				"if the restore was interrupted, retry it, or delete the map")
		}
		switch {
		case !m.Serving && !m.Hidden:
			f.Code, f.Title = MapUnavailable, "no primary is known to serve"
		case replicas < c.Settings.MinReplicas && !m.Hidden:
			f.Code, f.Title = MapBelowMinReplicas, "writes are rejected"
			detail = fmt.Sprintf("%d of %d required replicas in sync (min-replicas)", replicas, c.Settings.MinReplicas)
		case !m.Failover.Possible && m.Failover.Candidate != "":
			f.Code, f.Title = FailoverUnavailable, "failover is limited"
		case !m.Serving, !m.Failover.Possible && c.SourceNode == "":
			f.Code, f.Title = FailoverUnavailable, "no failover is possible"
		case replicas < c.Settings.ReplicationFactor && !m.Hidden:
			f.Code, f.Title = MapDegraded, "replicas are missing"
			detail = fmt.Sprintf("%d of %d in sync", replicas, c.Settings.ReplicationFactor)
		default:
			continue
		}
		f.Cause = c.mapCause(m, monitorFault)
		// For these causes, the monitor's reason either repeats the cause or describes a running node as down.
		explained := f.Cause != nil && (f.Cause.Code == NodeDataMissing || f.Cause.Code == RegistryLost)
		if detail != "" && (!explained || detail != m.Failover.Reason) {
			f.Message = f.Title + ": " + detail
		}
		c.add(f)
	}
}

// mapCause returns the most likely cause of a map's finding, or nil.
func (c *checker) mapCause(m wire.MapStatus, monitorFault *Ref) *Ref {
	members := slices.Concat([]string{m.Primary}, m.InSync, m.Members)
	cause := cmp.Or(c.cause(KindNode, members, nodeFaults...), c.cause(KindNode, members, DiskSlow, NodeNotReady))
	if cause == nil && len(m.InSync) < c.Settings.ReplicationFactor { // The faulty node may no longer be a member.
		var eligible []string
		for _, n := range c.Nodes {
			if !n.Async {
				eligible = append(eligible, n.Name)
			}
		}
		cause = c.cause(KindNode, eligible, nodeFaults...)
	}
	switch {
	case !m.Failover.Possible && m.Failover.Candidate != "": // The failover is limited.
		cause = monitorFault
	case c.Leader == "":
		cause = cmp.Or(cause, monitorFault)
	case !m.Failover.Possible: // The leader must persist a failover.
		cause = cmp.Or(cause, c.cause(KindMonitor, []string{c.Leader}, DiskFailed, DiskSlow))
	}
	if len(m.InSync) >= c.Settings.MinReplicas { // Resuming failover would not bring back a replica.
		cause = cmp.Or(cause, c.clusterCause(FailoverPaused))
	}
	return cmp.Or(c.clusterCause(RegistryLost, NoNodes), cause)
}

func (c *checker) checkCertificates() {
	var findings Findings
	expired, running := 0, 0
	for name, e := range c.EncryptionStatuses {
		f := Finding{
			Code: CertExpiring, Subject: Subject{KindMonitor, name}, Title: "the --tls-cert of " + name + " expires soon",
			Message: e.CertificateProblem(name, c.now),
		}
		if slices.ContainsFunc(c.Nodes, func(n wire.NodeStatus) bool { return n.Name == name }) {
			f.Subject.Kind = KindNode
		}
		running++
		if e.HasExpired(c.now) {
			f.Code, f.Title = CertExpired, "the --tls-cert of "+name+" has expired"
			expired++
		}
		if f.Message != "" {
			findings = append(findings, f)
		}
	}
	if expired > 0 && expired == running {
		c.report(CertsAllExpired, clusterSubject, nil, "the --tls-cert of every process has expired",
			"clients without the secret cannot connect. Renew the files")
	}
	for _, f := range findings {
		f.Cause = c.clusterCause(CertsAllExpired)
		c.add(f)
	}
}

// checkUpgrade reports why the feature level is below the highest one that a process supports.
func (c *checker) checkUpgrade() {
	level := c.HighestLevel()
	if level == c.FeatureLevel || c.SourceNode != "" { // Nodes do not track monitor versions.
		return
	}
	var unknown []string
	for _, m := range c.MonitorProcesses() {
		if !m.Reachable {
			unknown = append(unknown, m.Name)
		}
	}
	const pending = "the upgrade is not finalized"
	switch err := c.CheckLevelSupported(level); {
	case err != nil:
		c.add(Finding{
			Code: VersionSkew, Subject: clusterSubject, Title: "some processes run an older version", Message: err.Error(),
		})
	case len(unknown) > 0:
		c.report(UpgradePending, clusterSubject, nil, pending, fmt.Sprintf(
			"the features of level %d stay disabled while the version of %s is unknown", level, strings.Join(unknown, ", ")))
	case c.LevelDelayMS > 0: // Otherwise the cluster is new or rebuilt, or the level is being raised.
		hours, minutes := c.LevelDelayMS/time.Hour.Milliseconds(), c.LevelDelayMS/time.Minute.Milliseconds()
		delay := fmt.Sprintf("%dh%dm", hours, minutes%60)
		if hours >= 24 {
			delay = fmt.Sprintf("%dd%dh", hours/24, hours%24)
		}
		c.suggest(UpgradePending, clusterSubject, pending,
			fmt.Sprintf("rollback is still possible. Feature level %d activates in %s, or when you run", level, delay),
			"understudy cluster finish-upgrade")
	}
}

// checkVIP reports the nodes that cannot use the virtual IP, and the impact on its clients.
func (c *checker) checkVIP() {
	primary, next, inSync := c.defaultRoles()
	owner := primary // the node whose --vip the others must match
	for _, n := range c.Nodes {
		if owner.VIP.Address == "" {
			owner = n
		}
	}
	address := owner.VIP.Address
	if address == "" {
		return
	}
	var probeFailure *Ref
	for _, n := range c.Nodes {
		switch v, s := n.VIP, (Subject{KindNode, n.Name}); {
		case n.State == protocol.StateUnreachable || n.Removed:
		case v.Fault != "":
			c.report(VIPUnusable, s, nil, n.Name+" cannot use the virtual IP "+v.Address, v.Fault)
		case v.Address != address && (v.Address != "" || slices.Contains(inSync, n.Name)):
			c.report(VIPUnusable, s, nil, n.Name+" would not take the virtual IP "+address+" of "+owner.Name,
				"start it with the same --vip")
		case v.ProbeFailed && n.Name != primary.Name && primary.VIP.State == protocol.VIPHeld &&
			primary.VIP.Usable && primary.UnreachableReason == "":
			c.suggest(VIPUnusable, s, n.Name+" gets no response at the virtual IP "+address+" on "+primary.Name,
				"either may be at fault, so the address stays. Check the firewalls and the network of both. "+
					"If clients get no response either, run", "understudy switchover")
			probeFailure = &Ref{VIPUnusable, s}
		}
	}
	lacksVIP := func(n wire.NodeStatus) bool {
		return n.Name != "" && (n.VIP.Address != address || n.VIP.Fault != "")
	}
	cause := c.cause(KindNode, []string{primary.Name, next.Name}, VIPUnusable)
	f := Finding{Code: VIPAtRisk, Subject: clusterSubject, Cause: cause}
	switch {
	case primary.VIP.Fault != "":
		f.Code, f.Title = VIPDown, "clients cannot reach the virtual IP "+address
		// A candidate of last resort takes over only from a failed primary.
		lastResort := next.Disk.Full || next.Maintenance || next.Removed
		if next.VIP.Usable && !lacksVIP(next) && !lastResort {
			f.Command = "understudy switchover"
			f.Message = f.Title + ": " + next.Name + " could hold it. It takes over after 3 s, unless a fault " +
				"caused a switchover in the last ten minutes. To skip that wait, run " + f.Command
		}
	case lacksVIP(primary):
		f.Title = "the primary " + primary.Name + " does not have the virtual IP " + address
	case probeFailure != nil:
		f.Title, f.Cause = "it is unknown whether clients can reach the virtual IP "+address, probeFailure
	case lacksVIP(next):
		f.Title = fmt.Sprintf("if %s failed now, %s would take over without the virtual IP %s",
			primary.Name, next.Name, address)
	default:
		return
	}
	c.add(f)
}

// defaultRoles returns the default map's primary, failover candidate and in-sync set. A missing or unreachable node is
// returned as the zero value.
func (c *checker) defaultRoles() (primary, next wire.NodeStatus, inSync []string) {
	i := slices.IndexFunc(c.Maps, func(m wire.MapStatus) bool { return m.Map == protocol.DefaultMap })
	if i < 0 {
		return primary, next, nil
	}
	for _, n := range c.Nodes {
		switch {
		case n.State == protocol.StateUnreachable:
		case n.Name == c.Maps[i].Primary:
			primary = n
		case n.Name == c.Maps[i].Failover.Candidate:
			next = n
		}
	}
	return primary, next, c.Maps[i].InSync
}
