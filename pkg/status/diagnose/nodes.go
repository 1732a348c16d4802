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

// Thresholds above which a finding is reported for a node.
const (
	maxAsyncLag      = 30 * time.Second
	maxDiskWait      = 2 * time.Second
	maxClockSkew     = 5 * time.Second
	maxSlowHeartbeat = 3 * time.Second  // after this, a node behind a slow link is reported as down
	maxRestartTime   = 10 * time.Second // after this, a node that is down may have lost its address
	maxMemoryUse     = 0.85             // fraction of the limit for all maps
)

// transitionalStates describes the states in which a running node is not ready.
var transitionalStates = map[protocol.State]string{
	protocol.StateStarting:   "is starting",
	protocol.StateCatchingUp: "is catching up",
	protocol.StateDraining:   "is handing over",
	protocol.StateFenced:     "has stopped serving",
}

func (c *checker) checkNodes() {
	differences := c.Disagreements()
	down := slices.DeleteFunc(slices.Clone(c.Nodes), func(n wire.NodeStatus) bool {
		return n.State != protocol.StateUnreachable
	})

	// The most recent failure comes first, so that it becomes the headline.
	slices.SortStableFunc(down, func(a, b wire.NodeStatus) int { return cmp.Compare(a.HeartbeatAgeMS, b.HeartbeatAgeMS) })
	for _, n := range down {
		c.checkUnreachable(n, slices.ContainsFunc(differences, func(d wire.Disagreement) bool { return d.Subject == n.Name }))
	}

	for _, n := range c.Nodes {
		if n.State != protocol.StateUnreachable {
			c.checkDisk(n)
			c.checkRunning(n)
			c.checkSettings(n)
			c.checkMemoryLowered(n)
		}
	}

	// These findings refer to the faults above as their causes.
	for _, n := range c.Nodes {
		c.checkReplicas(n)
	}

	c.checkRejected(down)
	c.checkLinks(differences)
}

// checkRejected reports the processes that the monitors reject, unless another finding covers them.
func (c *checker) checkRejected(down []wire.NodeStatus) {
	if c.Cluster.Cluster == "" { // A monitor that has not loaded its registry knows no node.
		return
	}

	rebuildNodes := c.NodesForRebuild()
	for _, w := range c.Rejected {
		isRegisteredAddress := slices.ContainsFunc(down, func(n wire.NodeStatus) bool { return n.Address == w.Address })
		lacksData := c.cause(KindNode, []string{w.Name}, NodeDataMissing) != nil
		if slices.Contains(rebuildNodes, w.Name) || (lacksData && isRegisteredAddress) {
			continue
		}

		f := Finding{
			Code: NodeRejected, Subject: Subject{KindNode, w.Name},
			Summary:  "the monitors reject " + w.Name + " at " + w.Address,
			Impact:   "That process holds no replica",
			NextStep: cmp.Or(w.Rejection.NextStep, "Check its log, and that the monitors can connect to it"),
			Detail:   w.Rejection.Summary,
		}
		if w.Rejection.Code == protocol.ReasonClone {
			f.Summary = "a clone of " + w.Name + " runs at " + w.Address
			f.Impact = "It is rejected, but could take the name if the original and the monitors restart"
			f.Detail = ""

			// Whichever process started second counts as the clone, so it may be the original, and the only one left.
			// Admitting it cannot lose writes once no map counts on the other's replica.
			isOtherDown := slices.ContainsFunc(down, func(n wire.NodeStatus) bool { return n.Name == w.Name })
			isInSync := slices.ContainsFunc(c.Maps, func(m wire.MapStatus) bool { return slices.Contains(m.InSync, w.Name) })
			if isOtherDown && !isInSync {
				f.Summary = w.Name + " ran twice, and only the process at " + w.Address + " remains"
				f.Impact = "It stays rejected, and holds no replica"
				f.NextStep = "If the other process will not return, run understudy node admit " + w.Name
			}
		}
		c.add(f)
	}
}

// checkLinks reports network faults between processes that are running.
func (c *checker) checkLinks(differences []wire.Disagreement) {
	for _, d := range differences {
		address := c.node(d.Subject).Address
		c.add(Finding{
			Code: PartialPartition, Subject: Subject{KindNode, d.Subject},
			Cause: cmp.Or(
				c.cause(KindNode, []string{d.Subject}, NodeDataMissing, NodeDown),
				c.cause(KindNode, []string{d.Subject, d.Observer}, NodePortBlocked, ReplicationFailing, PartialPartition),
			),
			Summary:  d.String(),
			Impact:   "Replication or failover may fail between them",
			NextStep: c.openPorts(address),

			blockedHosts: []string{hostname(address)},
		})
	}
}

// hasSlowLink reports whether a node's heartbeats still arrive, although the monitor cannot connect to it in time.
func hasSlowLink(n wire.NodeStatus) bool {
	return n.ConnectFailed && (n.State != protocol.StateUnreachable || n.HeartbeatAgeMS < maxSlowHeartbeat.Milliseconds())
}

func (c *checker) checkMonitorLink() {
	slow := slices.DeleteFunc(slices.Clone(c.Nodes), func(n wire.NodeStatus) bool { return !hasSlowLink(n) })
	if len(slow) == 0 {
		return
	}
	nodes := slow[0].Name
	if len(slow) > 1 {
		nodes = fmt.Sprintf("%d nodes", len(slow))
	}

	var hosts, ports []string
	for _, n := range slow {
		if host := hostname(n.Address); !slices.Contains(hosts, host) {
			hosts, ports = append(hosts, host), append(ports, c.blockedPorts(n.Address))
		}
	}
	c.add(Finding{
		Code: MonitorLinkSlow, Subject: clusterSubject,
		Summary:  "the monitor's link to " + nodes + " is slow or blocked",
		Impact:   "New connections time out, so requests through this monitor can fail",
		NextStep: "Open " + strings.Join(ports, " and ") + " with no rate limit, check the MTU, or raise heartbeat-expiry",

		blockedHosts: hosts,
	})
}

// checkUnreachable reports a node whose registered process sends no heartbeats. reachableByPeer is true if another node
// can still connect to it.
func (c *checker) checkUnreachable(n wire.NodeStatus, reachableByPeer bool) {
	s := Subject{KindNode, n.Name}

	// A process with this name but an empty data directory suggests a disk that is not mounted.
	for _, w := range c.Rejected {
		hasData := slices.ContainsFunc(w.Maps, func(m protocol.MapReport) bool { return m.Epoch > 0 })
		if w.Name == n.Name && w.UUID != n.UUID && !hasData {
			reason := protocol.DataMissingReason(n.Name)
			c.add(Finding{
				Code: NodeDataMissing, Subject: s,
				Summary:  reason.Summary,
				Impact:   noReplicas,
				NextStep: reason.NextStep,
				Detail:   "if the data is lost, see /usr/share/understudy/docs/disaster-recovery.md",
			})
			return
		}
	}

	f := Finding{
		Code: NodeDown, Subject: s,
		Summary:  n.Name + " is down",
		Impact:   noReplicas,
		NextStep: "Start " + n.Name,
		Command:  startCommand(n.Address, "understudy-node"),
		Cause:    c.checkDiskFailed(n), // A failed disk in its last report is probably why it exited.
	}

	start := f.NextStep
	if !isLoopback(n.Address) {
		start += " on " + hostname(n.Address)
		f.NextStep = start + ", or that machine if it is off"
	}

	// Refine the advice by what is known about the silence.
	isInSync := slices.ContainsFunc(c.Maps, func(m wire.MapStatus) bool { return slices.Contains(m.InSync, n.Name) })
	switch {
	case c.lacksQuorum:
		f.Summary = n.Name + " is " + Unreachable
		f.NextStep = checkOtherSide
		f.Command = ""
		f.Cause = cmp.Or(c.clusterCause(MonitorPartitioned), f.Cause)
	case n.Maintenance && !isInSync && f.Cause == nil: // Stopping the node is what maintenance is for.
		f.Cause = c.add(Finding{
			Code: NodeMaintenance, Subject: s,
			Summary:  n.Name + " is down for maintenance",
			Impact:   noReplicas,
			NextStep: "When you are done, start all stopped services on the machine of " + n.Name + ", and end the maintenance",
			Command:  "understudy node maintenance " + n.Name + " off",
		})
	case hasSlowLink(n):
		f.Cause = c.clusterCause(MonitorLinkSlow)
	case reachableByPeer:
		f.Summary = n.Name + " is unresponsive, but other nodes can reach it"
		f.NextStep = "Check the firewalls and the MTU between " + n.Name + " and the monitor"
		f.Command = ""
	case n.HeartbeatAgeMS < 0:
		f.Summary = n.Name + " is unresponsive"
		fallthrough
	case n.HeartbeatAgeMS > maxRestartTime.Milliseconds():
		f.Detail = "if it has moved, run understudy join there"
		if c.mayBeLost(n) {
			f.NextStep = start + replacementHint
		}
	}
	c.add(f)
}

// replacementHint ends the next step for a machine that may be lost. It is terse because the path is long.
const replacementHint = ", or if lost, see /usr/share/understudy/docs/disaster-recovery.md"

// mayBeLost reports whether n has been unresponsive for longer than a restart takes. It is false in the status of a node
// that reaches no monitor, because that node may itself be partitioned.
func (c *checker) mayBeLost(n wire.NodeStatus) bool {
	mayBeRestarting := n.HeartbeatAgeMS >= 0 && n.HeartbeatAgeMS <= maxRestartTime.Milliseconds()
	return !mayBeRestarting && c.SourceNode == ""
}

func (c *checker) checkDiskFailed(n wire.NodeStatus) *Ref {
	if n.Disk.Failure == "" {
		return nil
	}
	return c.add(Finding{
		Code: DiskFailed, Subject: Subject{KindNode, n.Name},
		Summary:  n.Name + " has a failed disk",
		Impact:   cannotWrite,
		NextStep: "Check the owner and the mode of its files, and if those are right, repair or replace the disk",
		Detail:   n.Disk.Failure,
	})
}

const cannotWrite = "It cannot store writes"

// checkDisk reports the disk faults of a node that is sending heartbeats.
func (c *checker) checkDisk(n wire.NodeStatus) {
	s := Subject{KindNode, n.Name}
	diskFault := c.checkDiskFailed(n)
	switch {
	case n.Disk.DirMissing:
		diskFault = c.add(Finding{
			Code: DataDirMissing, Subject: s,
			Summary:  "the data directory of " + n.Name + " was deleted or replaced",
			Impact:   "It cannot store writes, and exits once another node has its data",
			NextStep: "Keep it running, and start another node",
		})
	case n.Disk.RejectsWrites():
		diskFault = c.add(Finding{
			Code: DiskFull, Subject: s,
			Summary:  n.Name + " has a full disk",
			Impact:   cannotWrite,
			NextStep: "Free space on " + n.Name,
		})
	case diskFault == nil && n.Disk.UnsyncedAge() > maxDiskWait:
		c.add(Finding{
			Code: DiskSlow, Subject: s,
			Summary:  "the disk of " + n.Name + " is stalled or very slow",
			Impact:   fmt.Sprintf("A write has waited for %d s", n.Disk.OldestUnsyncedMS/1000),
			NextStep: "Check the disk",
		})
	case diskFault == nil && n.Disk.SlowFlushMS > 0:
		c.add(c.slowFlushFinding(n))
	}

	// The same fault is an outage if the node is still a primary.
	isPrimaryOf := func(m wire.MapStatus) bool { return m.Primary == n.Name && !m.Hidden }
	if diskFault != nil && slices.ContainsFunc(c.Maps, isPrimaryOf) {
		c.add(Finding{
			Code: PrimaryDiskUnwritable, Subject: s, Cause: diskFault,
			Summary:  "the primary " + n.Name + " cannot store writes",
			Impact:   "Writes fail",
			NextStep: "Fix its disk, or start a standby that can take over",
		})
	} else if n.Disk.Rehearsal.Error != "" {
		c.addFailedRehearsal(n, diskFault)
	}

	if n.Disk.Repairing != "" {
		c.add(Finding{
			Code: JournalRepairing, Subject: s,
			Summary:  n.Name + " is repairing a corrupt file from memory",
			Impact:   "A restart now would lose that replica",
			NextStep: "Do not restart it until the repair completes, and check its disk",
			Detail:   n.Disk.Repairing,
		})
	}
}

// addFailedRehearsal reports a disk that would fail a promotion or a restart. diskFault is its finding if writes already
// fail, and otherwise nil.
func (c *checker) addFailedRehearsal(n wire.NodeStatus, diskFault *Ref) {
	s := Subject{KindNode, n.Name}
	f := Finding{
		Code: DiskFailed, Subject: s,
		Summary:  n.Name + " cannot create or replace its files",
		Impact:   "It may be unable to take over or to restart, and its writes can fail at any time",
		NextStep: "Make that path writable for the node again (check its owner, its mode, lsattr and dmesg)",
		Detail:   n.Disk.Rehearsal.Error,

		isPrediction: true,
	}
	if n.Disk.Rehearsal.NoSpace {
		f.Code = DiskFull
		f.Summary = "the disk of " + n.Name + " is full or nearly full"
		f.NextStep = "Free space on " + n.Name
	}
	if diskFault == nil {
		diskFault = c.add(f)
	}

	if slices.ContainsFunc(c.Maps, func(m wire.MapStatus) bool { return c.dependsOnDisk(m, n.Name) }) {
		c.add(Finding{
			Code: MachineCritical, Subject: s, Cause: diskFault,
			Summary:  "the next failure or restart could stop requests, because of the disk of " + n.Name,
			Impact:   "The cluster cannot rely on that replica",
			NextStep: f.NextStep,
		})
	}
}

// dependsOnDisk reports whether the named node is in sync for m, and too few others could stand in for it. To survive
// the loss of any one machine, a map needs two in-sync replicas that have passed their rehearsals. A map that cannot
// fail over at all has a finding of its own.
func (c *checker) dependsOnDisk(m wire.MapStatus, name string) bool {
	passed := 0
	for _, other := range m.InSync {
		if c.node(other).Disk.Rehearsal.Error == "" {
			passed++
		}
	}
	return m.Failover.Possible && slices.Contains(m.InSync, name) && passed < 2
}

// checkRunning reports why a node that is sending heartbeats is out of service.
func (c *checker) checkRunning(n wire.NodeStatus) {
	s := Subject{KindNode, n.Name}
	switch {
	case n.UnreachableReason != "":
		c.add(Finding{
			Code: NodePortBlocked, Subject: s,
			Summary:  n.Name + " accepts no connections",
			Impact:   "It sends heartbeats, but no process can reach it at " + n.Address,
			NextStep: c.openPorts(n.Address),
			Detail:   "if it has moved, run understudy join there",

			blockedHosts: []string{hostname(n.Address)},
		})

	case n.State == protocol.StateCorrupt:
		c.add(Finding{
			Code: JournalCorrupt, Subject: s,
			Summary:  n.Name + " has a corrupt journal",
			Impact:   "It needs another replica to recover from",
			NextStep: "Keep its files, and start the other nodes",
		})

	case n.Removed:
		c.add(Finding{
			Code: NodeRemoved, Subject: s,
			Summary:  n.Name + " is removed from the cluster",
			Impact:   "It gives up its replicas",
			NextStep: "Stop its process",
		})

	case n.Maintenance, n.State == protocol.StateMaintenance:
		c.add(Finding{
			Code: NodeMaintenance, Subject: s,
			Summary:  n.Name + " is in maintenance",
			Impact:   "It stays out of sync",
			NextStep: "End the maintenance when you are done",
			Command:  "understudy node maintenance " + n.Name + " off",
		})
	}
}

// checkSettings reports the flags and the clock of a node that is sending heartbeats.
func (c *checker) checkSettings(n wire.NodeStatus) {
	s := Subject{KindNode, n.Name}

	// Priority 0 is a choice, so it is a finding only if it leaves a map without a candidate.
	needsNode := func(m wire.MapStatus) bool {
		return m.Failover.Reason.Code == protocol.ReasonPriorityZero && slices.Contains(m.InSync, n.Name)
	}
	if n.NeverPromoted && slices.ContainsFunc(c.Maps, needsNode) {
		c.add(Finding{
			Code: PriorityZero, Subject: s,
			Summary:  n.Name + " has priority 0, so it is never promoted",
			Impact:   noFailover,
			NextStep: "Restart " + n.Name + " with a --priority above 0",
		})
	}

	if n.AsyncRejection != "" {
		c.add(Finding{
			Code: AsyncStandbyRejected, Subject: s,
			Summary:  n.Name + " is rejected as an asynchronous standby",
			Impact:   "It replicates no map",
			NextStep: "Remove another asynchronous standby",
			Detail:   n.AsyncRejection,
		})
	}

	if skew := (time.Duration(n.ClockSkewMS) * time.Millisecond).Abs(); skew > maxClockSkew {
		c.add(Finding{
			Code: ClockSkew, Subject: s,
			Summary:  fmt.Sprintf("the clock of %s is off by %s", n.Name, skew.Round(time.Second)),
			Impact:   "Its logs are hard to compare, but replication does not depend on clocks",
			NextStep: "Turn on time synchronization on its machine and on the monitors'",
			Command:  "timedatectl set-ntp true",
		})
	}
}

// checkReplicas reports the state of a node's replicas, with one finding per code for all maps.
func (c *checker) checkReplicas(n wire.NodeStatus) {
	s := Subject{KindNode, n.Name}
	if names, _ := findReplicas(n, func(m wire.NodeMapStatus) bool { return m.Diverged }); names != "" {
		c.add(Finding{
			Code: ReplicaDiverged, Subject: s,
			Summary:  n.Name + " has diverged from the primary of " + names,
			Impact:   "It may hold the only copy of acknowledged writes, and cannot catch up",
			NextStep: "Keep its data directory, and see /usr/share/understudy/docs/disaster-recovery.md#diverged-replicas",
		})
	}

	// Each of the following findings is a consequence of whatever keeps the node from replicating.
	cause := c.replicationCause(n)
	if names, failing := findReplicas(n, func(m wire.NodeMapStatus) bool { return m.Fault != "" && !m.Diverged }); names != "" {
		f := Finding{
			Code: ReplicationFailing, Subject: s, Cause: cause,
			Summary:  n.Name + " cannot replicate " + names,
			Impact:   "It falls behind",
			NextStep: "Check the firewalls and the MTU between " + n.Name + " and the primary",
			Detail:   failing[0].Fault,
		}

		// A restarted node needs a monitor to register it. One that was frozen reports the connections that it has lost.
		f.Cause = cmp.Or(f.Cause, c.clusterCause(MonitorsUnreachable))
		if n.JustReturned {
			f.NextStep = "Wait a few seconds, because it has only just returned"
		}
		for _, m := range c.Maps {
			primary := c.node(m.Primary).Address
			if m.Map == failing[0].Map && slices.Contains(c.BlockedPaths, wire.BlockedPath{From: n.Name, Address: primary}) {
				f.NextStep = c.openPorts(primary)
				f.blockedHosts = []string{hostname(primary)}
			}
		}
		cause = c.add(f)
	}

	if state, ok := transitionalStates[n.State]; ok && c.cause(KindNode, []string{n.Name}, nodeFaults...) == nil {
		c.add(Finding{
			Code: NodeNotReady, Subject: s, Cause: cause,
			Summary:  n.Name + " " + state,
			Impact:   "It is not ready yet",
			NextStep: "Wait, and check its log if this persists",
		})
	}

	isStray := func(m wire.NodeMapStatus) bool { return m.State == protocol.StateSpare && !n.Async }
	// A spare that has just returned has not had time to delete its replica. Chaos seed 1106 shows this.
	if names, _ := findReplicas(n, isStray); names != "" && !n.JustReturned {
		c.add(Finding{
			Code: StrayReplica, Subject: s, Cause: cause,
			Summary:  n.Name + " is a spare, but keeps its replica of " + names,
			Impact:   noImpact,
			NextStep: fmt.Sprintf("Wait until the primary confirms an in-sync set of %d", c.Settings.ReplicationFactor),
		})
	}

	c.checkLag(n, cause)
}

// checkLag reports an asynchronous standby that is far behind, and a standby that delays writes.
func (c *checker) checkLag(n wire.NodeStatus, cause *Ref) {
	s := Subject{KindNode, n.Name}
	var delayMS int64
	var mostLagging wire.NodeMapStatus
	for _, m := range n.Maps {
		delayMS = max(delayMS, m.WriteDelayMS)
		if m.ReplicaLagMS > mostLagging.ReplicaLagMS {
			mostLagging = m
		}
	}

	if n.Async && mostLagging.ReplicaLagMS >= maxAsyncLag.Milliseconds() {
		c.add(Finding{
			Code: AsyncStandbyLagging, Subject: s, Cause: cause,
			Summary:  "the asynchronous standby " + n.Name + " is behind in map " + mostLagging.Name,
			Impact:   "A forced failover to it would lose the writes that it lacks",
			Detail:   mostLagging.LagText(),
			NextStep: "Check its link and its disk",
		})
	}

	if names, _ := findReplicas(n, func(m wire.NodeMapStatus) bool { return m.WriteDelayMS > 0 }); names != "" {
		warning := ""
		if c.Settings.MinReplicas > 1 {
			warning = fmt.Sprintf("writes are rejected while fewer than %d replicas are in sync", c.Settings.MinReplicas)
		}
		c.add(Finding{
			Code: StandbySlow, Subject: s, Cause: c.cause(KindNode, []string{n.Name}, DiskSlow),
			Summary:  "standby " + n.Name + " is slow",
			Impact:   fmt.Sprintf("It adds about %d ms to writes in %s", delayMS, names),
			NextStep: "Check its disk and network, or continue without its replicas",
			Command:  "understudy node maintenance " + n.Name + " on",
			Detail:   warning,
		})
	}
}

// findReplicas returns the matching replicas of n, and their maps as formatted by MapNames, or "" if there are none.
func findReplicas(n wire.NodeStatus, matches func(wire.NodeMapStatus) bool) (string, []wire.NodeMapStatus) {
	var names []string
	var replicas []wire.NodeMapStatus
	for _, m := range n.Maps {
		if matches(m) {
			names = append(names, m.Name)
			replicas = append(replicas, m)
		}
	}

	if len(names) == 0 {
		return "", nil
	}
	return MapNames(names), replicas
}

// replicationCause returns a fault of n or of a primary that it depends on, or nil if there is none.
func (c *checker) replicationCause(n wire.NodeStatus) *Ref {
	var primaries []string
	for _, m := range c.Maps {
		if !m.Serving && !slices.Contains(primaries, m.Primary) {
			primaries = append(primaries, m.Primary)
		}
	}
	return cmp.Or(c.cause(KindNode, []string{n.Name}, nodeFaults...), c.cause(KindNode, primaries, nodeFaults...))
}

// checkMemory reports the nodes whose maps are near or above their memory limit.
func (c *checker) checkMemory() {
	assigned := map[string]int64{} // A node that is down or catching up reports less than it is assigned.
	var total int64
	for _, m := range c.Maps {
		total += m.Size.Bytes
		for _, name := range m.Members {
			assigned[name] += m.Size.Bytes
		}
	}

	cause := c.clusterCause(MemoryFull)
	for _, n := range c.Nodes {
		n.Memory = c.currentMemory(n)
		size := assigned[n.Name]
		if n.Async {
			size = total
		}
		if n.State != protocol.StateUnreachable || size > 0 { // Ignore the last report of a replaced node.
			size = max(size, n.Memory.Used)
		}

		// Caches yield to other data, but only within the limits of members.
		needed := size
		if !n.Async && size <= n.Memory.Maps {
			needed -= n.Memory.Cached
		}
		if n.Removed || n.Memory.Maps == 0 || float64(needed) <= maxMemoryUse*float64(n.Memory.Maps) {
			continue
		}

		// An asynchronous standby's limit does not restrict writes.
		impact := "No write is rejected for that, but it may run out of memory"
		if !n.Async {
			impact = "Writes that would exceed the limit are rejected"
			if size > n.Memory.Maps+protocol.MemoryReserve { // It joined with too little memory, or its limit was lowered.
				impact = "It may run out of memory, and writes that add data are rejected"
			}
		}

		f := Finding{
			Code: MemoryNearLimit, Subject: Subject{KindNode, n.Name},
			Summary: fmt.Sprintf("the maps of %s take %s, and its limit is %s",
				n.Name, protocol.FormatSize(size), protocol.FormatSize(n.Memory.Maps)),
			Impact: impact,
			Detail: c.describeUnlimited(),
		}
		f.NextStep, f.Command = c.memoryRemedy(n)

		// Members hold the same maps, so they fill together, and the remedy covers them all.
		if n.Async {
			c.add(f)
		} else {
			f.Cause = cause
			cause = c.add(f)
		}
	}
}

// checkDedupQuotas reports, for each primary, the user that is closest to its quota in the deduplication cache. It does
// not report each map, because maps can share a quota.
func (c *checker) checkDedupQuotas() {
	for _, n := range c.Nodes {
		var fullest protocol.DedupQuota
		for _, m := range n.Maps {
			if m.DedupQuota.Percent > fullest.Percent {
				fullest = m.DedupQuota
			}
		}
		if fullest.Percent == 0 || n.State == protocol.StateUnreachable {
			continue
		}

		names, _ := findReplicas(n, func(m wire.NodeMapStatus) bool {
			return m.DedupQuota.User == fullest.User && m.DedupQuota.Keys == fullest.Keys
		})
		f := Finding{
			Code: DedupQuotaNearLimit, Subject: Subject{KindNode, n.Name},
			Summary: fmt.Sprintf("user %s has used %d%% of its quota for idempotency keys in %s",
				fullest.User, fullest.Percent, names),
			Impact:   "At 100%, its writes with an idempotency key are rejected",
			NextStep: "Send fewer idempotency keys, or add memory to the nodes",
		}
		if !fullest.Keys {
			f.Summary = fmt.Sprintf("user %s has used %d%% of its quota for cached responses in %s",
				fullest.User, fullest.Percent, names)
			f.Impact = "At 100%, its writes can be rejected even without an idempotency key"
			f.NextStep = "Reuse clients, return less data from writes, or add memory to the nodes"
		}
		c.add(f)
	}
}
