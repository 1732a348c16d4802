package protocol_test

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// followerMutants lists the rules for followers.
func followerMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("followers need their level", "registry/follower.go", "Require(protocol.FollowerLevel,", "Require(0,"),
		mutant.One("followers are limited", "registry/follower.go", "len(others) >= protocol.MaxFollowers", "len(others) > protocol.MaxFollowers"),
		mutant.One("a removed node does not follow", "registry/follower.go", "n.Follower && !n.Removed", "n.Follower"),
		mutant.One("followers are no members", "registry/follower.go", "config.Members = members", "_ = members"),
		mutant.One("a map keeps its last member", "registry/follower.go", "len(members) == 0", "false"),
		mutant.One("a follower in sync is leaving", "registry/follower.go", "config.IsInSync(u) && !config.IsLeaving(u)", "false"),
		mutant.One("no map is born at a follower", "registry/maps.go", " || n.Follower", ""),
		mutant.One("no write waits for a follower", "mapconfig.go", "return c.IsMember(u) && !c.IsLeaving(u)", "return c.WantsCopy(u) && !c.IsLeaving(u)"),
		mutant.One("a follower is no spare", "failover/members.go", " && !w.report.Stopping && !w.isFollower()", " && !w.report.Stopping"),
		mutant.One("a follower does not show that the monitor hears nodes", "failover/internal/detector/detector.go", "if !n.remote {", "if true {"),
		mutant.One("nor does it make the monitor wait for them", "failover/internal/detector/detector.go", "silence > 0 && !n.remote", "silence > 0"),
		mutant.One("a follower with the only copy is promoted again", "failover/promote.go", "w.entry.Priority == 0 && !w.entry.Follower {", "w.entry.Priority == 0 {"),
		mutant.One("a follower that is the last member is replaced", "failover/members.go", "w.entry.Removed || w.entry.Follower || ", "w.entry.Removed || "),
		mutant.One("a follower counts as running between its heartbeats", "failover/internal/admission/rejected.go", "if report.Follower {", "if false {"),
		mutant.One("a follower in sync is not passive", "mapconfig.go", "c.IsFollower(u) && !c.IsInSync(u)", "c.IsFollower(u)"),
		mutant.One("an adoption prefers other nodes", "failover/internal/rebuild/rebuild.go", "\t\tcmp.Compare(oneIf(other.Follower), oneIf(n.Follower)),\n", ""),
		mutant.One("an adoption makes no follower a member", "failover/internal/rebuild/rebuild.go", "entry.Maintenance) || n.Follower", "entry.Maintenance)"),
	}
}

// TestFollowerMutants requires that the tests of followers find every mutant.
func TestFollowerMutants(t *testing.T) {
	mutanttest.Run(t, followerMutants(), mutant.Trial{Package: "./...", Tests: "Follower"}, nil)
}
