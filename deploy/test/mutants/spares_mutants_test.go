package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// spareMutants returns the mutants for online membership changes.
func spareMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("a proposed promotion counts as load", "monitor/failover/promote.go", "load.Primaries++", ""),
		mutant.One("a missing member stays until replace-after", "monitor/failover/node.go", "now.Sub(w.liveness().IdleSince) >= limit", "true"),
		mutant.One("replace-after 0 disables replacement", "monitor/failover/node.go", "return limit > 0 && w.isDead()", "return w.isDead()"),
		mutant.One("a node in maintenance is expected to return", "monitor/failover/node.go", "w.isDead() && !w.entry.Maintenance && now", "w.isDead() && now"),
		mutant.One("a spare must be healthy", "monitor/failover/internal/placement/placement.go", "n.Available && n.Healthy", "n.Available"),
		mutant.One("a spare with priority 0 ranks last", "monitor/failover/internal/placement/placement.go",
			"cmp.Or(zeroPriorityLast(a, b), cmp.Compare(a.Replicas", "cmp.Or(0, cmp.Compare(a.Replicas"),
		mutant.One("members change only while the primary serves", "monitor/failover/members.go",
			"Next(f.isStable())", `Next(f.config.Epoch > 0 && f.cause == "" && !f.primary.isSuspect())`),
		mutant.One("a needed replica stays until the spare is in sync", "monitor/failover/internal/placement/placement.go",
			"p.replaceAfter), p.isNeeded(n)}", "p.replaceAfter), false}"),
		mutant.One("a removed node stays until the spare is in sync", "monitor/failover/internal/placement/placement.go",
			"&& (p.replacement() != nil || p.hasSurplus())", "&& false"),
		mutant.One("a missing member frees its slot for a removed node's spare", "monitor/failover/internal/placement/placement.go",
			"slices.ContainsFunc(p.members, p.isMissingOutOfSync)", "false"),
		mutant.One("one spare replaces one member", "monitor/failover/internal/placement/placement.go", "len(p.spares) > 0 && !p.hasSurplus()", "len(p.spares) > 0"),
		mutant.One("a surplus member leaves only once enough are in sync", "monitor/failover/internal/placement/placement.go",
			"if !p.hasSurplus() || !p.hasEnoughWithout(n) || ", "if !p.hasSurplus() || "),
		mutant.One("a surplus member leaves", "monitor/failover/internal/placement/placement.go",
			"{p.removedDeparture, p.missingDeparture, p.surplusDeparture}", "{p.removedDeparture, p.missingDeparture}"),
		mutant.One("the primary is never a surplus member", "monitor/failover/internal/placement/placement.go", "!p.isPrimary(n) && (standby", "(standby"),
		mutant.One("the lowest priority leaves first", "monitor/failover/internal/placement/placement.go", "cmp.Compare(a.Entry.Priority, b.Entry.Priority),", "0,"),
		mutant.One("a missing member stays if no spare can replace it", "monitor/failover/internal/placement/placement.go",
			" || (p.replacement() == nil && !p.hasSurplus()) {", " {"),
		mutant.One("another machine is requested only once", "monitor/failover/housekeeping.go", "w.spareRequested = true", "w.spareRequested = false"),
		mutant.One("no machine is requested while there is a spare", "monitor/failover/housekeeping.go", " || len(f.placement().Spares()) > 0 {", " {"),
		mutant.One("a removed node is not a spare", "monitor/failover/members.go", " && !w.entry.Removed && !w.report.Stopping", " && !w.report.Stopping"),
		mutant.One("a primary is not removed", "pkg/protocol/registry/node.go", "case config.Epoch > 0 && config.Primary.UUID == n.UUID:", "case false:"),
		mutant.One("a map keeps at least one member", "pkg/protocol/registry/node.go",
			"case config.IsMember(n.UUID) && !reg.hasOtherMember(config, n.UUID):", "case false:"),
		mutant.One("the remaining member must not be removed too", "pkg/protocol/registry/node.go",
			"return other != u && ok && !n.Removed", "return other != u && ok && (true || n.Removed)"),
		mutant.One("the entry of a node in a map is kept", "pkg/protocol/registry/node.go", "case reg.IsReferenced(n.UUID):", "case false:"),
		mutant.One("only entries of removed nodes are deleted", "pkg/protocol/registry/node.go", "case !n.Removed:", "case false:"),
		mutant.One("the entry of a running node is kept", "monitor/failover/housekeeping.go", "!w.entry.Removed || !w.isDead() ||", "!w.entry.Removed ||"),
		mutant.One("a removed directory cannot rejoin", "pkg/protocol/registry/node.go", "if !slices.Contains(r.Removed, u) {", "if len(r.Removed) < MaxRemoved {"),
		mutant.One("a removed node can return with a new directory", "pkg/protocol/registry/node.go", "!old.Removed || old.UUID == n.UUID", "true"),
		mutant.One("removal requires another healthy in-sync replica", "monitor/failover/admin.go",
			"return u != entry.UUID && w != nil && w.checkWritable(id, now) == nil", "return u != entry.UUID && w != nil"),
		mutant.One("the last in-sync standby is not removed", "monitor/failover/admin.go", "len(eligible) <= need", "len(eligible) < need"),
		mutant.One("a removed node does not count as a standby", "monitor/failover/internal/placement/placement.go",
			"!n.Entry.Removed && (p.isInSync(n)", "(p.isInSync(n)"),
		mutant.One("a former primary that is a spare is not reported as fenced", "appnode/replication/replica.go",
			"case r.deposed && r.isAssigned():", "case r.deposed:"),
		mutant.One("a member keeps its replica", "appnode/replication/release.go", "case s.Config.WantsReplica(s.UUID):", "case false:"),
		mutant.One("a replica with a different configuration is kept", "appnode/replication/release.go", "case s.Report.Version != version:", "case false:"),
		mutant.One("the read starts after the node became a spare", "appnode/replication/release.go", "case c.VersionBeforeRead != version:", "case false:"),
		mutant.One("only the primary's incarnation confirms replicas", "appnode/replication/release.go", "c.Sender != s.Config.Primary || ", ""),
		mutant.One("only a serving primary confirms replicas", "appnode/replication/release.go", " || !c.Report.Serving", ""),
		mutant.One("the primary has the same in-sync set", "appnode/replication/release.go", "case c.Report.Version != version:", "case false:"),
		mutant.One("the replication factor must be confirmed", "appnode/replication/release.go", "case s.confirmedReplicas(c) < s.ReplicationFactor:", "case false:"),
		mutant.One("a primary without its directory does not count", "appnode/replication/release.go", "if !c.Disk.DirMissing {", "if true {"),
		mutant.One("a confirmed replica is in the maximal set", "appnode/replication/release.go", "p.InMaximalSet && ", ""),
		mutant.One("a confirmed replica is in sync", "appnode/replication/release.go", " && s.Config.IsInSync(p.UUID)", ""),
		mutant.One("a replica that predates a forced failover is quarantined", "appnode/replication/release.go",
			"s.Config.ForcedEpoch > s.Report.Position.Epoch", "false"),
		mutant.One("a replica ahead of the primary is quarantined", "appnode/replication/release.go", "s.Report.Commit.Seq > c.Report.Commit.Seq", "false"),
	}
}

func TestSpareMutants(t *testing.T) {
	mutanttest.Run(t, spareMutants(), mutant.Trial{Package: corePackages, Tests: "SpreadsMaps|Spare|StrayReplica|Remove|Removal|Member"}, nil)
}
