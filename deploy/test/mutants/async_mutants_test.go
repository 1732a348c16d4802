package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// asyncStandbyMutants returns the mutants for asynchronous standbys.
func asyncStandbyMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("the number of async standbys is limited", "pkg/protocol/registry/async.go",
			"len(others) >= protocol.MaxAsyncStandbys", "len(others) > protocol.MaxAsyncStandbys"),
		mutant.One("a removed node is not an async standby", "pkg/protocol/registry/async.go", "n.Async && !n.Removed", "n.Async"),
		mutant.One("async standbys are not members", "pkg/protocol/registry/async.go", "config.Members = members", "_ = members"),
		mutant.One("a map keeps its last member", "pkg/protocol/registry/async.go", "len(members) == 0", "false"),
		mutant.One("an in-sync async standby is leaving", "pkg/protocol/registry/async.go", "config.IsInSync(u) && !config.IsLeaving(u)", "false"),
		mutant.One("a map is not created on an async standby", "pkg/protocol/registry/maps.go", " || n.Async", ""),
		mutant.One("writes do not wait for an async standby", "pkg/protocol/mapconfig.go",
			"return c.IsMember(u) && !c.IsLeaving(u)", "return c.WantsReplica(u) && !c.IsLeaving(u)"),
		mutant.One("an async standby is not a spare", "monitor/failover/members.go", " && !w.report.Stopping && !w.isAsync()", " && !w.report.Stopping"),
		mutant.One("an async standby does not prove monitor connectivity", "monitor/detector/detector.go", "if !n.remote {", "if true {"),
		mutant.One("an async standby does not count toward a total loss of contact", "monitor/detector/detector.go",
			"outage > 0 && !n.remote", "outage > 0"),
		mutant.One("an async standby with the only replica is promoted again", "monitor/failover/promote.go",
			"w.entry.Priority == 0 && !w.entry.Async {", "w.entry.Priority == 0 {"),
		mutant.One("an async standby is replaced as the last member", "monitor/failover/members.go", "w.entry.Removed || w.entry.Async || ", "w.entry.Removed || "),
		mutant.One("an async standby counts as running between heartbeats", "monitor/failover/internal/admission/rejected.go", "if report.Async {", "if false {"),
		mutant.One("an in-sync async standby is not passive", "pkg/protocol/mapconfig.go", "c.IsAsync(u) && !c.IsInSync(u)", "c.IsAsync(u)"),
		mutant.One("a rebuild prefers synchronous nodes", "monitor/failover/internal/rebuild/rebuild.go",
			"\t\tcmp.Compare(protocol.BoolToInt(other.Async), protocol.BoolToInt(n.Async)),\n", ""),
		mutant.One("a rebuild does not make an async standby a member", "monitor/failover/internal/rebuild/rebuild.go",
			"entry.Maintenance) || n.Async", "entry.Maintenance)"),
	}
}

func TestAsyncStandbyMutants(t *testing.T) {
	mutanttest.Run(t, asyncStandbyMutants(), mutant.Trial{Package: corePackages, Tests: "Async|Follower"}, nil)
}
