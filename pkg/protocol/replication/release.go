package replication

import (
	"fmt"

	"understudy.example/pkg/protocol"
)

// Confirmation is a spare's evidence that the other copies of a map exist. The spare has made a linearizable read
// at the primary's address, and has fetched that node's report after the answer.
//
// The read alone is not enough. It is also answered after the primary has removed all its standbys, and by any
// process that uses the address now. The report alone is not enough either: a primary that was replaced, or whose
// standbys have just died, still reports that it serves.
type Confirmation struct {
	// VersionBeforeRead is the version of the configuration that the spare had before it began the read.
	VersionBeforeRead protocol.Version
	// By is the process that sent Disk and Report.
	By     protocol.ReplicaIncarnation
	Disk   protocol.Disk
	Report protocol.MapReport
}

// StrayReplica is a copy of a map that the newest configuration may not need any more.
type StrayReplica struct {
	UUID              protocol.UUID
	Report            protocol.MapReport // the report of this copy
	Config            protocol.MapConfig // the newest configuration from the registry
	ReplicationFactor int                // the cluster's setting
}

// CheckRelease returns why the copy must be kept, or nil if the primary has confirmed that enough other
// replicas have the map. The configuration cannot show that: its in-sync set still names the replicas of
// machines that were lost together. See "Deleting a copy" in DESIGN.md.
func (s StrayReplica) CheckRelease(c Confirmation) error {
	switch version := s.Config.Version; {
	case s.Config.WantsReplica(s.UUID):
		return fmt.Errorf("version %d of the configuration needs this replica", version)
	case s.Report.Version != version:
		return fmt.Errorf("the replica has version %d of the configuration, and the registry has %d", s.Report.Version, version)
	case c.VersionBeforeRead != version:
		return fmt.Errorf("the read began before version %d of the configuration arrived", version)
	case c.By != s.Config.Primary || !c.Report.Serving:
		return fmt.Errorf("the process at the primary's address does not serve epoch %d", s.Config.Epoch)
	case c.Report.Version != version:
		return fmt.Errorf("the primary has version %d of the configuration, and the registry has %d",
			c.Report.Version, version)
	case s.confirmedReplicas(c) < s.ReplicationFactor:
		return fmt.Errorf("the primary has confirmed %d of %d replicas", s.confirmedReplicas(c), s.ReplicationFactor)
	}
	return nil
}

// confirmedReplicas counts the replicas that are in the in-sync set and have taken part in the confirm round.
// The view alone also has replicas that are being added. The set alone may be that of an old copy of
// the registry, which gave out the same version again.
func (s StrayReplica) confirmedReplicas(c Confirmation) int {
	n := 0
	if !c.Disk.Gone {
		n++ // the primary itself
	}
	for _, p := range c.Report.Peers {
		if p.InMaximalSet && s.Config.IsInSync(p.UUID) {
			n++
		}
	}
	return n
}

// Loss returns why the copy may have acknowledged writes that the primary lacks, or "" if it cannot have any. The
// caller must set such a copy aside instead of deleting it.
func (s StrayReplica) Loss(c Confirmation) string {
	switch {
	case s.Config.ForcedEpoch > s.Report.Position.Epoch:
		return "the map continued without this replica after a forced failover"
	case s.Report.Commit.Seq > c.Report.Commit.Seq: // A rebuilt registry does not know of earlier overrides.
		return "this replica has committed records that the primary lacks"
	}
	return ""
}
