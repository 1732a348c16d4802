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

// Impacts that several findings share.
const (
	requestsFail = "Reads and writes wait, and then fail"
	noFailover   = "Failover is unavailable"
	noReplicas   = "Its replicas are unavailable"
	noImpact     = "Clients are not affected"
)

var clusterSubject = Subject{Kind: KindCluster}

// checkBootstrap reports why the cluster cannot serve any map yet.
func (c *checker) checkBootstrap() {
	switch nodesWithData := c.NodesForRebuild(); {
	case c.Cluster.Cluster == "":
		c.add(Finding{
			Code: ClusterUnknown, Subject: clusterSubject,
			Summary:  "the state of the cluster is unknown",
			Impact:   "This process cannot serve requests, or tell what data the nodes have",
			NextStep: "Start the machines of all monitors, and make sure that they can connect",
			Detail:   c.NotJoinedReason,
		})

	case len(nodesWithData) > 0:
		c.add(Finding{
			Code: RegistryLost, Subject: clusterSubject,
			Summary:  "this monitor is new, and does not know the cluster whose data is on " + strings.Join(nodesWithData, ", "),
			Impact:   "This monitor serves no map, and failover is unavailable",
			NextStep: "Mount the monitor's data disk, or if it is lost, start all nodes and rebuild",
			Command:  "understudy cluster recover --reason 'monitor replaced'",
			Detail:   "if nodes are lost too, see /usr/share/understudy/docs/disaster-recovery.md",
		})

	case len(c.Nodes) == 0:
		c.add(Finding{
			Code: NoNodes, Subject: clusterSubject,
			Summary:  "no node has joined yet",
			Impact:   requestsFail,
			NextStep: "Add two nodes",
			Command:  "understudy join",
		})

	case len(c.Maps) == 0:
		c.add(Finding{
			Code: NoNodes, Subject: clusterSubject,
			Summary:  "there is no map yet",
			Impact:   requestsFail,
			NextStep: "Wait until the monitors have created it",
		})
	}
}

func (c *checker) checkCluster() {
	if c.SourceNode != "" {
		f := Finding{
			Code: MonitorsUnreachable, Subject: clusterSubject,
			Summary:  c.SourceNode + " cannot reach any monitor",
			Impact:   "Failover may be unavailable, and this status is only that node's view",
			NextStep: "Start the monitors on their machines",
		}
		if len(c.Monitors) > 0 {
			f.NextStep += ", unless a firewall blocks their port " + port(c.Monitors[0].Address)
			f.Command = startCommand(c.Monitors[0].Address, "understudy-monitor")
		}
		c.add(f)
	}

	isStale := func(m wire.MapStatus) bool { return m.Failover.Reason.Code == protocol.ReasonStaleRegistry }
	if slices.ContainsFunc(c.Maps, isStale) {
		c.add(Finding{
			Code: RegistryStale, Subject: clusterSubject,
			Summary:  "the monitors' registry is stale",
			Impact:   noFailover,
			NextStep: "Start all nodes, then rebuild the registry from them",
			Command:  "understudy cluster recover --reason 'stale registry'",
		})
	}

	if c.Settings.Paused {
		c.add(Finding{
			Code: FailoverPaused, Subject: clusterSubject,
			Summary:  "automatic failover is paused",
			Impact:   noFailover,
			NextStep: "Resume it",
			Command:  "understudy config set paused=false",
		})
	}

	// A cluster that has never been backed up may be new, or used only for testing.
	if !c.LastBackup.IsZero() && c.now.Sub(c.LastBackup) > maxBackupAge {
		c.add(Finding{
			Code: BackupOverdue, Subject: clusterSubject,
			Summary:  "there was no complete backup for more than two days",
			Impact:   "A restore would lose the writes since then",
			NextStep: "Run the daily backup on a monitor's machine, and check that its timer is enabled",
			Command:  "systemctl start understudy-backup",
		})
	}
}

// checkMaps reports unfinished restores, and the availability of each map.
func (c *checker) checkMaps() {
	monitorFault := c.monitorFault()
	for _, m := range c.Maps {
		if m.Name == wire.ProgressMap {
			c.add(Finding{
				Code: RestoreIncomplete, Subject: clusterSubject,
				Summary:  "the restore of the cluster is not finished",
				Impact:   "Keys, maps or users may be missing",
				NextStep: "If it was interrupted, rerun the command, or abandon the restore",
				Command:  "understudy map delete " + wire.ProgressMap + " --yes " + wire.ProgressMap,
			})
		} else if m.Hidden {
			c.add(Finding{
				Code: MapHidden, Subject: Subject{KindMap, m.Name},
				mapFormat: "the restore of %s is not finished",
				Impact:    "The map is not visible until then",
				NextStep:  "If the restore was interrupted, retry it, or delete the map",
			})
		}

		f := c.mapAvailability(m)
		if f.Code == "" {
			continue
		}

		// Attribute the finding to the fault behind it. The monitor's reason adds detail only if no other finding gives
		// it.
		reason := m.Failover.Reason
		f.Subject = Subject{KindMap, m.Name}
		f.Cause = c.mapCause(m, monitorFault)
		f.NextStep = cmp.Or(f.NextStep, reason.NextStep)
		if f.NextStep == "" {
			f.NextStep = "Check which nodes can take over"
			f.Command = "understudy failover --dry-run"
		}
		if f.Cause == nil || slices.Contains(independentReasons, reason.Code) {
			f.Detail = reason.Summary
		}
		c.add(f)
	}
}

// checkPair reports the maps of a pair that are not on its primary.
func (c *checker) checkPair() {
	for _, m := range c.Maps {
		reason := m.SplitReason
		if reason.Code == "" {
			continue
		}

		f := Finding{
			Code: PairSplit, Subject: Subject{KindMap, m.Name},
			mapFormat: "the pair has two primaries, because " + m.Primary + " serves %s",
			Detail:    reason.Summary,
			Impact:    noImpact,
			NextStep:  cmp.Or(reason.NextStep, "Wait until the monitors have reunited the pair"),
		}
		if reason.Code == protocol.ReasonPinned {
			f.NextStep = "Unless that is intended, move each pinned map back"
			f.Command = "understudy switchover --map " + m.Name
		}
		c.add(f)
	}
}

// independentReasons block a failover without being reported by any other finding.
var independentReasons = []protocol.ReasonCode{
	protocol.ReasonStaleDirectory, protocol.ReasonAddressChanged, protocol.ReasonComparisonPending,
}

// mapAvailability returns the code and texts of a map's finding, or zero. Each case implies the later ones.
func (c *checker) mapAvailability(m wire.MapStatus) Finding {
	const addReplica = "Start another node, or wait until one has caught up"

	switch replicas := len(m.InSync); {
	case !m.Serving && !m.Hidden && c.lacksQuorum:
		return Finding{
			Code: MapUnavailable, mapFormat: "no serving primary of %s is reachable from here", isLocal: true,
			Impact: "Reads and writes wait here, and then fail", NextStep: checkOtherSide,
		}

	case !m.Serving && !m.Hidden:
		f := Finding{Code: MapUnavailable, mapFormat: "no primary is serving %s", Impact: requestsFail}
		if stale := c.staleStandbys(m); len(stale) > 0 {
			inSync := strings.Join(m.InSync, " or ")
			f.Impact = "Requests wait for " + inSync + ", because " + strings.Join(stale, ", ") + " may lack acknowledged writes"
		}
		return f

	case replicas < c.Settings.MinReplicas && !m.Hidden:
		return Finding{
			Code: MapBelowMinReplicas, mapFormat: "too few replicas of %s are in sync", NextStep: addReplica,
			Impact: fmt.Sprintf("Writes are rejected, with %d of %d required replicas (min-replicas)",
				replicas, c.Settings.MinReplicas),
		}

	case !m.Failover.Possible && m.Failover.Candidate != "":
		return Finding{
			Code: FailoverUnavailable, mapFormat: "failover is limited for %s",
			Impact: "Failover covers the primary's process, but not its machine",
		}

	case !m.Serving, !m.Failover.Possible && c.SourceNode == "":
		f := Finding{Code: FailoverUnavailable, mapFormat: "no failover is possible for %s", Impact: noFailover}
		f.isChosen = c.Settings.ReplicationFactor <= 1
		if replicas == 1 {
			f.Impact = "Writes have one replica, and failover is unavailable"
		}
		if len(c.Nodes) == 1 && m.Serving {
			f.NextStep = "Add a node on a second machine"
			f.Command = "understudy join"
		}
		return f

	case replicas < c.Settings.ReplicationFactor && !m.Hidden:
		return Finding{
			Code: MapDegraded, mapFormat: "replicas are missing for %s", NextStep: addReplica,
			Impact: fmt.Sprintf("Writes have %d of %d replicas", replicas, c.Settings.ReplicationFactor),
		}
	}
	return Finding{}
}

// staleStandbys returns the running members of m, provided that all of its in-sync replicas are down.
func (c *checker) staleStandbys(m wire.MapStatus) (names []string) {
	for _, n := range c.Nodes {
		switch {
		case isUnreachable(n):
		case slices.Contains(m.InSync, n.Name) || len(m.InSync) == 0:
			return nil
		case slices.Contains(m.Members, n.Name):
			names = append(names, n.Name)
		}
	}
	return names
}

// mapCause returns the most likely cause of a map's finding, or nil.
func (c *checker) mapCause(m wire.MapStatus, monitorFault *Ref) *Ref {
	// A failed member is a likelier cause than one that is only slow, not ready or at priority 0.
	members := slices.Concat([]string{m.Primary}, m.InSync, m.Members)
	cause := cmp.Or(c.cause(KindNode, members, nodeFaults...), c.slowDiskCause(m, members),
		c.cause(KindNode, members, NodeNotReady, PriorityZero))
	if !m.Serving { // No other member can end the outage.
		cause = cmp.Or(c.cause(KindNode, m.InSync, nodeFaults...), cause)
	}
	if cause == nil && len(m.InSync) < c.Settings.ReplicationFactor { // The faulty node may no longer be a member.
		var eligible []string
		for _, n := range c.Nodes {
			if !n.Async {
				eligible = append(eligible, n.Name)
			}
		}
		cause = c.cause(KindNode, eligible, nodeFaults...)
	}

	// The monitors are the cause if they could not carry out a failover.
	switch {
	case !m.Failover.Possible && m.Failover.Candidate != "": // The failover is limited.
		cause = monitorFault
	case c.Leader == "":
		cause = cmp.Or(cause, monitorFault)
	case !m.Failover.Possible: // The leader must persist a failover.
		cause = cmp.Or(cause, c.cause(KindMonitor, []string{c.Leader}, DiskFailed, DiskSlow))
	}

	if len(m.InSync) >= c.Settings.MinReplicas { // Neither remedy would bring back a replica.
		if m.Failover.Reason.Code == protocol.ReasonPaused {
			cause = cmp.Or(cause, c.clusterCause(FailoverPaused))
		}
		cause = cmp.Or(cause, c.clusterCause(MonitorLinkSlow))
	}
	return cmp.Or(c.clusterCause(RegistryLost, NoNodes, MonitorPartitioned, RegistryStale), cause)
}

func (c *checker) checkCertificates() {
	// If every certificate has expired, that is an outage, and the findings below are its details.
	expired, running := 0, 0
	for _, e := range c.EncryptionStatuses {
		running++
		if e.HasExpired(c.now) {
			expired++
		}
	}
	if expired > 0 && expired == running {
		c.add(Finding{
			Code: CertsAllExpired, Subject: clusterSubject,
			Summary:  "the --tls-cert of every process has expired",
			Impact:   "Clients without the secret cannot connect",
			NextStep: "Renew the files",
		})
	}

	for name, e := range c.EncryptionStatuses {
		if e.CertificateProblem(name, c.now) == "" {
			continue
		}

		s := Subject{KindMonitor, name}
		if slices.ContainsFunc(c.Nodes, func(n wire.NodeStatus) bool { return n.Name == name }) {
			s.Kind = KindNode
		}
		date := e.Expires.UTC().Format("2006-01-02 15:04 MST")
		if e.HasExpired(c.now) {
			c.add(Finding{
				Code: CertExpired, Subject: s, Cause: c.clusterCause(CertsAllExpired),
				Summary:  "the --tls-cert of " + name + " expired on " + date,
				Impact:   "Clients without the secret reject it",
				NextStep: "Renew the file",
			})
		} else {
			c.add(Finding{
				Code: CertExpiring, Subject: s,
				Summary:  "the --tls-cert of " + name + " expires on " + date,
				Impact:   "Clients without the secret will then reject it",
				NextStep: "Renew the file",
			})
		}
	}
}

// checkUpgrade reports why the feature level is below the highest one that a process supports.
func (c *checker) checkUpgrade() {
	level := c.HighestLevel()

	// A monitor knows the level only once it has loaded its registry, and nodes do not track monitor versions.
	if level == c.FeatureLevel || c.Cluster.Cluster == "" || c.SourceNode != "" {
		return
	}

	// A monitor that is down may run any version.
	var unknown []string
	for _, m := range c.MonitorProcesses() {
		if !m.Reachable {
			unknown = append(unknown, m.Name)
		}
	}

	const pending = "the upgrade is not finalized"
	inactive := fmt.Sprintf("Feature level %d is not active yet", level)
	switch err := c.CheckLevelSupported(level); {
	case err != nil:
		c.add(Finding{
			Code: VersionSkew, Subject: clusterSubject,
			Summary:  "some processes run an older version",
			Impact:   inactive,
			NextStep: "Upgrade them",
			Detail:   err.Error(),
		})
	case c.FeatureLevel == 0: // The cluster is new or rebuilt, and gets its level automatically.
	case len(unknown) > 0:
		c.add(Finding{
			Code: UpgradePending, Subject: clusterSubject,
			Summary:  pending,
			Impact:   inactive,
			NextStep: "Start " + strings.Join(unknown, ", ") + ", whose version is unknown",
		})
	default:
		c.add(Finding{
			Code: UpgradePending, Subject: clusterSubject,
			Summary:  pending,
			Impact:   fmt.Sprintf("Rollback is still possible, and feature level %d is not active yet", level),
			NextStep: "Finalize it once you trust the new version",
			Command:  "understudy cluster finish-upgrade",
		})
	}
}
