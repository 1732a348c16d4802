package replication

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

// confirmedSpare returns a stray replica on C, and primary A's confirmation that A and B are in sync.
func confirmedSpare() (StrayReplica, Confirmation) {
	a := protocol.ReplicaIncarnation{UUID: "A", Incarnation: protocol.Incarnation{Count: 1, Nonce: "a"}}
	inSync, at := []protocol.UUID{"A", "B"}, protocol.Position{Epoch: 3, Seq: 9}
	s := StrayReplica{
		UUID: "C", ReplicationFactor: 2, Report: protocol.MapReport{Version: 7, Position: at, Commit: at},
		Config: protocol.MapConfig{Version: 7, Epoch: 4, Primary: a, InSync: inSync, Members: inSync},
	}
	return s, Confirmation{VersionBeforeRead: 7, Sender: a, Report: protocol.MapReport{
		Version: 7, Serving: true, Commit: at, Peers: []protocol.PeerReport{{UUID: "B", InMaximalSet: true}},
	}}
}

func TestStrayReplica_KeptUntilPrimaryConfirms(t *testing.T) {
	t.Parallel()
	s, c := confirmedSpare()
	require.NoError(t, s.CheckRelease(c))
	for name, change := range map[string]func(*StrayReplica, *Confirmation){
		"it is a member":                      func(s *StrayReplica, _ *Confirmation) { s.Config.Members = []protocol.UUID{"A", "C"} },
		"the replica has a newer version":     func(s *StrayReplica, _ *Confirmation) { s.Report.Version++ },
		"the replica rejected the version":    func(s *StrayReplica, _ *Confirmation) { s.Report.Version = 0 },
		"the read predates the version":       func(_ *StrayReplica, c *Confirmation) { c.VersionBeforeRead-- },
		"the primary has restarted":           func(_ *StrayReplica, c *Confirmation) { c.Sender.Incarnation.Count++ },
		"another directory has the address":   func(_ *StrayReplica, c *Confirmation) { c.Sender.UUID = "D" },
		"the primary does not serve":          func(_ *StrayReplica, c *Confirmation) { c.Report.Serving = false },
		"the primary has a newer set":         func(_ *StrayReplica, c *Confirmation) { c.Report.Version++ },
		"the primary has an older set":        func(_ *StrayReplica, c *Confirmation) { c.Report.Version-- },
		"the primary's directory is gone":     func(_ *StrayReplica, c *Confirmation) { c.Disk.DirMissing = true },
		"only a stale registry has B in sync": func(_ *StrayReplica, c *Confirmation) { c.Report.Peers[0].InMaximalSet = false },
		"the standby is only being added":     func(_ *StrayReplica, c *Confirmation) { c.Report.Peers[0].UUID = "D" },
		"the replication factor has risen":    func(s *StrayReplica, _ *Confirmation) { s.ReplicationFactor++ },
	} {
		s, c := confirmedSpare()
		change(&s, &c)
		require.Error(t, s.CheckRelease(c), name)
	}
}

func TestStrayReplica_QuarantinedIfPrimaryMayLackWrites(t *testing.T) {
	t.Parallel()
	s, c := confirmedSpare()
	s.Config.ForcedEpoch = s.Report.Position.Epoch
	require.Empty(t, s.DescribeLoss(c), "it has replicated since the forced failover")
	s.Config.ForcedEpoch++
	require.Contains(t, s.DescribeLoss(c), "after a forced failover")

	s, c = confirmedSpare()
	c.Report.Commit = protocol.Position{Epoch: 4, Seq: 1}
	require.Contains(t, s.DescribeLoss(c), "that the primary lacks")
}
