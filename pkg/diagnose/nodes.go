package diagnose

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// Thresholds above which a finding is reported for a node.
const (
	maxAsyncLag  = 30 * time.Second
	maxDiskWait  = 2 * time.Second
	maxClockSkew = 5 * time.Second
	maxMemoryUse = 0.85 // fraction of the limit for all maps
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
			c.checkRunning(n)
		}
	}
	for _, n := range c.Nodes {
		c.checkReplicas(n)
	}
	rebuildNodes := c.NodesForRebuild()
	for _, w := range c.Rejected {
		cause := c.cause(KindNode, []string{w.Name}, NodeDataMissing, NodeDown)
		isRegisteredAddress := slices.ContainsFunc(down, func(n wire.NodeStatus) bool { return n.Address == w.Address })
		if slices.Contains(rebuildNodes, w.Name) || (cause != nil && cause.Code == NodeDataMissing && isRegisteredAddress) {
			continue
		}

		f := Finding{
			Code: NodeRejected, Subject: Subject{KindNode, w.Name}, Cause: cause,
			Title: "the monitors reject " + w.Name, Message: w.Rejection,
		}
		if w.Clone {
			f.Title = "a clone of " + w.Name + " runs at " + w.Address
			f.Cause = nil
		}
		c.add(f)
	}
	for _, d := range differences {
		c.add(Finding{
			Code: PartialPartition, Subject: Subject{KindNode, d.Subject}, Title: d.String(),
			Cause: c.cause(KindNode, []string{d.Subject}, NodeDataMissing, NodeDown),
		})
	}
	if c.ConnectWarning != "" {
		c.add(Finding{
			Code: PartialPartition, Subject: clusterSubject,
			Title: "this monitor cannot connect to every node", Message: c.ConnectWarning,
		})
	}
}

// DescribeConnectTimeouts returns [wire.Cluster.ConnectWarning] for a monitor that receives heartbeats from nodes, but
// whose connections to them time out. It returns "" if there are no such nodes.
func DescribeConnectTimeouts(monitor string, nodes []string, timeout time.Duration) string {
	if len(nodes) == 0 {
		return ""
	}
	subject := nodes[0]
	if len(nodes) > 1 {
		subject = fmt.Sprintf("%d nodes, such as %s", len(nodes), subject)
	}
	return fmt.Sprintf("monitor %s receives heartbeats from %s, but new connections time out after %s: requests through "+
		"this monitor can fail. Check the firewalls and whether the network loses large packets, "+
		"or raise heartbeat-expiry if it is slow", monitor, subject, timeout)
}

// checkUnreachable reports a node whose registered process sends no heartbeats. reachableByPeer is true if another node
// can still connect to it.
func (c *checker) checkUnreachable(n wire.NodeStatus, reachableByPeer bool) {
	s := Subject{KindNode, n.Name}
	for _, w := range c.Rejected {
		hasData := slices.ContainsFunc(w.Maps, func(m protocol.MapReport) bool { return m.Epoch > 0 })
		if w.Name == n.Name && w.UUID != n.UUID && !hasData {
			c.report(NodeDataMissing, s, nil, n.Name+" is running with an empty data directory",
				"the monitors reject it. Check that its data disk is mounted, then restart it. "+
					"If the data is lost, see docs/disaster-recovery.md")
			return
		}
	}
	title, advice := n.Name+" is down", "start it"
	if reachableByPeer || n.HeartbeatAgeMS < 0 {
		title, advice = n.Name+" is unresponsive", "check it and its network"
	}
	// A failed disk in the node's last report is probably why it exited.
	c.report(NodeDown, s, c.checkDiskFailed(n), title,
		advice+", or run understudy join on its machine if its address has changed")
}

func (c *checker) checkDiskFailed(n wire.NodeStatus) *Ref {
	if n.Disk.Failure == "" {
		return nil
	}
	return c.add(Finding{
		Code: DiskFailed, Subject: Subject{KindNode, n.Name}, Title: n.Name + " has a failed disk",
		Message: n.Disk.Check(n.Name).Error(),
	})
}

// checkRunning reports the faults of a node that is sending heartbeats.
func (c *checker) checkRunning(n wire.NodeStatus) {
	s := Subject{KindNode, n.Name}
	diskFault := c.checkDiskFailed(n)
	switch {
	case n.Disk.DirMissing:
		diskFault = c.report(DataDirMissing, s, nil, "the data directory of "+n.Name+" was deleted or replaced",
			"the node exits once another node has its data, so start one")
	case n.Disk.Full:
		diskFault = c.report(DiskFull, s, nil, n.Name+" has a full disk", "it cannot store writes until you free space")
	case diskFault == nil && n.Disk.UnsyncedAge() > maxDiskWait:
		c.report(DiskSlow, s, nil, "the disk of "+n.Name+" is stalled or very slow",
			fmt.Sprintf("a write has waited for %d s", n.Disk.OldestUnsyncedMS/1000))
	}
	isPrimaryOf := func(m wire.MapStatus) bool { return m.Primary == n.Name && !m.Hidden }
	if diskFault != nil && slices.ContainsFunc(c.Maps, isPrimaryOf) {
		c.add(Finding{
			Code: PrimaryDiskUnwritable, Subject: s, Cause: diskFault,
			Title: "the primary " + n.Name + " cannot store writes",
		})
	}
	switch {
	case n.UnreachableReason != "":
		c.add(Finding{Code: NodePortBlocked, Subject: s, Title: n.Name + " accepts no connections", Message: n.UnreachableReason})
	case n.State == protocol.StateCorrupt:
		c.report(JournalCorrupt, s, nil, n.Name+" has a corrupt journal", "it needs another replica to recover from")
	case n.Removed:
		c.report(NodeRemoved, s, nil, n.Name+" is removed from the cluster", "stop its process")
	case n.Maintenance, n.State == protocol.StateMaintenance:
		c.suggest(NodeMaintenance, s, n.Name+" is in maintenance", "end that with", "understudy node maintenance "+n.Name+" off")
	}
	if n.Disk.Repairing != "" {
		c.add(Finding{
			Code: JournalRepairing, Subject: s, Title: n.Name + " is repairing a corrupt file",
			Message: n.Disk.DescribeRepair(n.Name),
		})
	}
	if n.AsyncRejection != "" {
		c.add(Finding{
			Code: AsyncStandbyRejected, Subject: s, Title: n.Name + " is rejected as an asynchronous standby",
			Message: n.AsyncRejection,
		})
	}
	if skew := (time.Duration(n.ClockSkewMS) * time.Millisecond).Abs(); skew > maxClockSkew {
		c.report(ClockSkew, s, nil, fmt.Sprintf("the clock of %s is off by %s", n.Name, skew.Round(time.Second)),
			"check its time synchronization")
	}
}

// checkReplicas reports the state of a node's replicas, with one finding per code for all maps.
func (c *checker) checkReplicas(n wire.NodeStatus) {
	s := Subject{KindNode, n.Name}
	var diverged, failing, stray, slow []string
	var fault string
	var delayMS int64
	var mostLagging wire.NodeMapStatus
	for _, m := range n.Maps {
		if m.Diverged {
			diverged = append(diverged, m.Name)
		} else if m.Fault != "" {
			failing, fault = append(failing, m.Name), cmp.Or(fault, m.Fault)
		}
		if m.State == protocol.StateSpare && !n.Async {
			stray = append(stray, m.Name)
		}
		if m.WriteDelayMS > 0 {
			slow, delayMS = append(slow, m.Name), max(delayMS, m.WriteDelayMS)
		}
		if m.ReplicaLagMS > mostLagging.ReplicaLagMS {
			mostLagging = m
		}
	}

	if len(diverged) > 0 {
		c.report(ReplicaDiverged, s, nil, n.Name+" has diverged from the primary of "+mapNames(diverged),
			"it may hold the only copy of acknowledged writes, and cannot catch up. "+
				"Keep its data directory, and follow docs/disaster-recovery.md#diverged-replicas")
	}
	ownFault, cause := c.cause(KindNode, []string{n.Name}, nodeFaults...), c.replicationCause(n)
	if len(failing) > 0 {
		cause = c.report(ReplicationFailing, s, cause, n.Name+" cannot replicate "+mapNames(failing), fault)
	}
	if state, ok := transitionalStates[n.State]; ok && ownFault == nil {
		c.add(Finding{Code: NodeNotReady, Subject: s, Cause: cause, Title: n.Name + " " + state})
	}
	if n.Async && mostLagging.ReplicaLagMS >= maxAsyncLag.Milliseconds() {
		c.report(AsyncStandbyLagging, s, cause,
			"the asynchronous standby "+n.Name+" is behind in map "+mostLagging.Name, mostLagging.LagText())
	}
	if len(stray) > 0 {
		c.report(StrayReplica, s, cause, n.Name+" is a spare, but keeps its replica of "+mapNames(stray),
			fmt.Sprintf("it is deleted once the primary confirms an in-sync set of %d", c.Settings.ReplicationFactor))
	}
	if len(slow) > 0 {
		impact := fmt.Sprintf("it adds about %d ms to writes in %s", delayMS, mapNames(slow))
		if c.Settings.MinReplicas > 1 {
			impact += fmt.Sprintf(" (writes are rejected while fewer than %d replicas are in sync)", c.Settings.MinReplicas)
		}
		c.suggest(StandbySlow, s, "standby "+n.Name+" is slow",
			impact+". Check its disk and network, or continue without its replicas:", "understudy node maintenance "+n.Name+" on")
	}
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
	for _, n := range c.Nodes {
		size := assigned[n.Name]
		if n.Async {
			size = total
		}
		if n.State != protocol.StateUnreachable || size > 0 { // Ignore the last report of a replaced node.
			size = max(size, n.Memory.Used)
		}
		if n.Removed || n.Memory.Maps == 0 || float64(size) <= maxMemoryUse*float64(n.Memory.Maps) {
			continue
		}
		impact := "No write is rejected for that, but it may run out of memory"
		if !n.Async {
			impact = "Writes that would exceed the limit are rejected"
			if size > n.Memory.Maps { // It joined with too little memory, or its limit was lowered.
				impact = "It may run out of memory, and writes that add data are rejected"
			}
		}
		c.add(Finding{
			Code: MemoryNearLimit, Subject: Subject{KindNode, n.Name}, Title: n.Name + " is low on memory",
			Message: fmt.Sprintf("the maps of %s take %s, and its limit is %s. %s: %s",
				n.Name, protocol.FormatSize(size), protocol.FormatSize(n.Memory.Maps), impact, n.Memory.Advice(n.Name)),
		})
	}
}
