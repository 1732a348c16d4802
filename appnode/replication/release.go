package replication

import (
	"fmt"

	"understudy.example/pkg/protocol"
)

// Confirmation is a spare's evidence that a map's other replicas exist. The spare obtains it by performing a
// linearizable read at the primary's address and then fetching that node's report.
//
// The read alone is insufficient, because it would also be served by a primary that has removed all its standbys, or by
// any process that now uses the address. The report alone is also insufficient, because a primary that was deposed, or
// whose standbys have just died, still reports that it is serving.
type Confirmation struct {
	// VersionBeforeRead is the spare's configuration version before it issued the read.
	VersionBeforeRead protocol.Version
	// Sender is the process that sent Disk and Report.
	Sender protocol.ReplicaIncarnation
	Disk   protocol.Disk
	Report protocol.MapReport
}

// StrayReplica is a replica that the latest configuration may no longer need.
type StrayReplica struct {
	UUID              protocol.UUID
	Report            protocol.MapReport // this replica's report
	Config            protocol.MapConfig // latest configuration from the registry
	ReplicationFactor int                // cluster setting
}

// CheckRelease returns nil if the primary has confirmed that enough other replicas exist, and otherwise an error
// explaining why this replica must be kept. The configuration alone cannot prove this, because its in-sync set still
// lists replicas on machines that were lost simultaneously. See "Deleting stray replicas" in PROTOCOL.md.
func (s StrayReplica) CheckRelease(c Confirmation) error {
	switch version := s.Config.Version; {
	case s.Config.WantsReplica(s.UUID):
		return fmt.Errorf("version %d of the configuration needs this replica", version)
	case s.Report.Version != version:
		return fmt.Errorf("the replica has version %d of the configuration, and the registry has %d", s.Report.Version, version)
	case c.VersionBeforeRead != version:
		return fmt.Errorf("the read began before version %d of the configuration arrived", version)
	case c.Sender != s.Config.Primary || !c.Report.Serving:
		return fmt.Errorf("the process at the primary's address does not serve epoch %d", s.Config.Epoch)
	case c.Report.Version != version:
		return fmt.Errorf("the primary has version %d of the configuration, and the registry has %d",
			c.Report.Version, version)
	case s.confirmedReplicas(c) < s.ReplicationFactor:
		return fmt.Errorf("the primary has confirmed %d of %d replicas", s.confirmedReplicas(c), s.ReplicationFactor)
	}
	return nil
}

// confirmedReplicas counts the replicas that are in the in-sync set and participated in the read-index round. Both
// conditions are needed: the maximal set also includes replicas still being added, and the in-sync set may come from a
// stale registry that reissued the same version.
func (s StrayReplica) confirmedReplicas(c Confirmation) int {
	n := 0
	if !c.Disk.DirMissing {
		n++ // the primary itself
	}
	for _, p := range c.Report.Peers {
		if p.InMaximalSet && s.Config.IsInSync(p.UUID) {
			n++
		}
	}
	return n
}

// DescribeLoss explains why the replica may hold acknowledged writes that the primary lacks, or returns "" if it
// cannot. The caller must quarantine such a replica instead of deleting it.
func (s StrayReplica) DescribeLoss(c Confirmation) string {
	switch {
	case s.Config.ForcedEpoch > s.Report.Position.Epoch:
		return "the map continued without this replica after a forced failover"
	case s.Report.Commit.Seq > c.Report.Commit.Seq: // A rebuilt registry is unaware of earlier forced failovers.
		return "this replica has committed records that the primary lacks"
	}
	return ""
}
