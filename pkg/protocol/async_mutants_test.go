package protocol_test

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// asyncStandbyMutants returns the mutants for asynchronous standbys.
func asyncStandbyMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("followers need their level", "registry/async.go", "Require(protocol.AsyncStandbyLevel,", "Require(0,"),
		mutant.One("asyncStandbys are limited", "registry/async.go", "len(others) >= protocol.MaxAsyncStandbys", "len(others) > protocol.MaxAsyncStandbys"),
		mutant.One("a removed node does not follow", "registry/async.go", "n.Async && !n.Removed", "n.Async"),
		mutant.One("followers are no members", "registry/async.go", "config.Members = members", "_ = members"),
		mutant.One("a map keeps its last member", "registry/async.go", "len(members) == 0", "false"),
		mutant.One("a follower in sync is leaving", "registry/async.go", "config.IsInSync(u) && !config.IsLeaving(u)", "false"),
		mutant.One("no map is born at a follower", "registry/maps.go", " || n.Async", ""),
		mutant.One("no write waits for a follower", "mapconfig.go", "return c.IsMember(u) && !c.IsLeaving(u)", "return c.WantsReplica(u) && !c.IsLeaving(u)"),
		mutant.One("a follower is no spare", "failover/members.go", " && !w.report.Stopping && !w.isAsync()", " && !w.report.Stopping"),
		mutant.One("a follower does not show that the monitor hears nodes", "failover/internal/detector/detector.go", "if !n.remote {", "if true {"),
		mutant.One("nor does it make the monitor wait for them", "failover/internal/detector/detector.go", "silence > 0 && !n.remote", "silence > 0"),
		mutant.One("a follower with the only copy is promoted again", "failover/promote.go", "w.entry.Priority == 0 && !w.entry.Async {", "w.entry.Priority == 0 {"),
		mutant.One("a follower that is the last member is replaced", "failover/members.go", "w.entry.Removed || w.entry.Async || ", "w.entry.Removed || "),
		mutant.One("a follower counts as running between its heartbeats", "failover/internal/admission/rejected.go", "if report.Async {", "if false {"),
		mutant.One("a follower in sync is not passive", "mapconfig.go", "c.IsAsync(u) && !c.IsInSync(u)", "c.IsAsync(u)"),
		mutant.One("an adoption prefers other nodes", "failover/internal/rebuild/rebuild.go", "\t\tcmp.Compare(oneIf(other.Async), oneIf(n.Async)),\n", ""),
		mutant.One("an adoption makes no follower a member", "failover/internal/rebuild/rebuild.go", "entry.Maintenance) || n.Async", "entry.Maintenance)"),
	}
}

func TestAsyncStandbyMutants(t *testing.T) {
	mutanttest.Run(t, asyncStandbyMutants(), mutant.Trial{Package: "./...", Tests: "Async|Follower"}, nil)
}
