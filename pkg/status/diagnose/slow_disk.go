package diagnose

import (
	"fmt"
	"slices"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// slowFlushFinding returns the finding for a node whose fsyncs complete, but are persistently slow.
//
// It never suggests a plain switchover, because the former primary would stay in sync, and writes would still wait for
// its disk. Maintenance switches over and also removes the node from the in-sync sets.
func (c *checker) slowFlushFinding(n wire.NodeStatus) Finding {
	f := Finding{
		Code: DiskSlow, Subject: Subject{KindNode, n.Name},
		Summary:  "the disk of " + n.Name + " is slow",
		Impact:   fmt.Sprintf("An fsync takes about %d ms, and writes wait for it", n.Disk.SlowFlushMS),
		NextStep: "Check the disk",
	}

	var isInSync, isPrimary bool
	remaining := "one replica fewer"
	maintenanceHelps := !n.Maintenance && !n.Removed
	for _, m := range c.Maps {
		if slices.Contains(m.InSync, n.Name) {
			isInSync = true
			isPrimary = isPrimary || m.Primary == n.Name
			maintenanceHelps = maintenanceHelps && c.isFasterWithout(m, n.Name)
			if len(m.InSync) == 2 {
				remaining = "one replica and no failover"
			}
		}
	}

	switch {
	case !isInSync:
		f.Impact = fmt.Sprintf("An fsync takes about %d ms, but writes do not wait while it is out of sync",
			n.Disk.SlowFlushMS)
	case maintenanceHelps:
		f.NextStep = "Check the disk, or continue with " + remaining
		if isPrimary {
			f.NextStep = "Check the disk, or switch over and continue with " + remaining
		}
		f.Command = "understudy node maintenance " + n.Name + " on"
	}
	return f
}

// isFasterWithout reports whether m would accept writes without the named in-sync node, and wait for no other slow disk.
func (c *checker) isFasterWithout(m wire.MapStatus, name string) bool {
	if !m.Serving || (m.Primary == name && !m.Failover.Possible) {
		return false
	}

	fast := 0
	for _, n := range c.Nodes {
		if slices.Contains(m.InSync, n.Name) && hasFastDisk(n) {
			fast++
		}
	}
	return fast == len(m.InSync)-1 && fast >= max(1, c.Settings.MinReplicas)
}

// hasFastDisk reports whether n would report a slow or faulty disk, and does not.
func hasFastDisk(n wire.NodeStatus) bool {
	if n.State == protocol.StateUnreachable {
		return false
	}
	return n.Disk.SlowFlushMS == 0 && n.Disk.UnsyncedAge() <= maxDiskWait && !n.Disk.RejectsWrites() && n.Disk.Failure == ""
}

// slowDiskCause returns the slow disk among members that can explain a finding about m, or nil. A disk that is not
// stalled and keeps its replica in sync only adds latency, so it must not hide the real cause.
func (c *checker) slowDiskCause(m wire.MapStatus, members []string) *Ref {
	keepsUp := func(name string) bool {
		isStalled := func(n wire.NodeStatus) bool { return n.Name == name && n.Disk.UnsyncedAge() > maxDiskWait }
		return slices.Contains(m.InSync, name) && !slices.ContainsFunc(c.Nodes, isStalled)
	}
	return c.cause(KindNode, slices.DeleteFunc(slices.Clone(members), keepsUp), DiskSlow)
}
