package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
	"understudy.example/pkg/testkit/testsize"
)

// adminRequestMutants returns the mutants for switchovers, maintenance, forced failovers and node shutdown.
func adminRequestMutants() []mutant.Mutant {
	return []mutant.Mutant{
		// Switchover planning.
		mutant.One("a switchover replaces only a quiesced primary", "monitor/failover/rules.go", "planQuiesced, planPromoting)", "planQuiescing, planPromoting)"),
		mutant.One("a primary failure aborts a switchover", "monitor/failover/switchover.go",
			"case p.kind == registry.KindSwitchover && f.cause != \"\":", "case false:"),
		mutant.One("a plan has a deadline", "monitor/failover/switchover.go", "!f.now.Before(p.deadline)", "false"),
		mutant.One("a response belongs to its request", "monitor/failover/switchover.go", "p.requestID == requestID && ", ""),
		mutant.One("a failed automatic switchover backs off", "monitor/failover/switchover.go", " && f.now.Before(b.until)\n", " && b.delay < 0\n"),
		mutant.One("a stopping node ranks last", "monitor/failover/promote.go", "w.report.Stopping && !leaving,", "false,"),
		mutant.One("a node with a full disk ranks last", "monitor/failover/promote.go", "w.report.Disk.Full,", "false,"),
		mutant.One("a planned change avoids a full disk", "monitor/failover/node.go", "\treturn w.checkFreeSpace()\n}", "\treturn nil\n}"),
		mutant.One("a healthy primary is not replaced by a full disk", "monitor/failover/admin.go", `err != nil && f.cause == ""`, "err != nil && false"),
		// Quiescing.
		mutant.One("quiescing times out", "appnode/replication/quiesce.go", "now.Sub(p.quiesce.since) >= p.limits.QuiesceTimeout", "false"),
		mutant.One("a newer configuration resumes the primary", "appnode/replication/insync.go", "\tp.resume(\"the map configuration has changed\")\n", ""),
		mutant.One("a primary is quiesced only when everything is committed", "appnode/replication/quiesce.go",
			"!p.quiesce.reported && p.last.Seq == p.commit", "!p.quiesce.reported"),
		mutant.One("no standby is added while quiesced", "appnode/replication/insync.go", "case p.IsQuiesced():", "case false:"),
		// Cloned data directories.
		mutant.One("commit positions are stored when a node goes down", "monitor/failover/housekeeping.go",
			"(!needsGeneration && !m.housekeeping.persistNeeded) ||", "!needsGeneration ||"),
		{Rule: "only the registered process is added", Edits: []mutant.Edit{
			{
				File: "pkg/protocol/registry/insync.go",
				Old:  "if !ok || !slices.Contains(c.Added, protocol.ReplicaIncarnation{UUID: u, Incarnation: node.Incarnation}) {",
				New:  "if !ok {",
			},
			{File: "appnode/replication/insync.go", Old: "return p.registered[standby.uuid].Incarnation == standby.incarnation", New: "return true"},
		}},
		// Leaving the in-sync set.
		mutant.One("a replica in maintenance is not added", "pkg/protocol/mapconfig.go", "!c.IsLeaving(u) && !c.IsInMaintenance(u)", "!c.IsLeaving(u)"),
		mutant.One("a replica in maintenance leaves the in-sync set", "pkg/protocol/registry/insync.go",
			"if config.IsInSync(u) && !slices.Contains(leaving, u) {", "if false {"),
		mutant.One("a replica in maintenance leaves the maximal set", "appnode/replication/insync.go",
			"standby.entering = standby.entering && p.config.CanAdd(u)", "_, _ = u, standby"),
		mutant.One("a leaving replica is removed", "appnode/replication/insync.go",
			"\tcase p.config.IsLeaving(standby.uuid):\n\t\treturn protocol.CauseLeaving\n", ""),
		mutant.One("an unfit replica does not block a leaving candidate", "pkg/protocol/registry/promote.go", " && !slices.Contains(p.Ineligible, u)", ""),
		mutant.One("a node exits only once another replica is in sync", "appnode/replication/replica.go",
			"|| len(r.config.InSync) == 1", "|| len(r.config.InSync) >= 1"),
		mutant.One("a leave request applies to one incarnation", "pkg/protocol/registry/insync.go",
			"n.UUID != l.UUID || n.Incarnation != l.Incarnation", "n.UUID != l.UUID"),
		mutant.One("a primary hands over before it leaves", "pkg/protocol/registry/insync.go",
			"config.IsInSync(l.UUID) && config.Primary.UUID != l.UUID &&", "config.IsInSync(l.UUID) &&"),
		// Forced failovers.
		mutant.One("a forced failover leaves one in-sync replica", "pkg/protocol/registry/promote.go",
			"config.InSync = []protocol.UUID{u}", "config.InSync = append(config.InSync, u)"),
		mutant.One("a forced failover waits for the old primary to time out", "monitor/failover/admin.go", "(known && age >= f.m.cfg.ForcedFailoverDelay)", "true"),
		mutant.One("a forced failover requires that there is no in-sync candidate", "monitor/failover/admin.go", "case f.candidate != nil:", "case false:"),
		mutant.One("a forced failover does not bypass a longer running journal", "monitor/failover/admin.go", "len(longer) > 0 {", "len(longer) > 9 {"),
		mutant.One("an unregistered process may have a longer journal", "monitor/failover/discard.go", "longer = append(longer, c.Report)", "_ = c"),
		mutant.One("a forced failover waits until each node is seen or dead", "monitor/failover/discard.go",
			"w.liveness().LastContact.IsZero() && !w.isDead()", "false"),
		mutant.One("a restore discards only the named replicas", "monitor/failover/lost.go", "if first != nil {", "if false {"),
		mutant.One("a restore starts on an empty node", "monitor/failover/lost.go", "hasRecords || ", "hasRecords && "),
		mutant.One("a map with a candidate is not lost", "monitor/failover/lost.go", " && f.candidate == nil", ""),
		mutant.One("a restore waits until each map is lost or served", "monitor/failover/lost.go", " && !f.isStable()", " && false"),
		mutant.One("history is discarded only after a forced failover", "appnode/replication/standby.go", "r.config.ForcedEpoch > r.last.Epoch && ", ""),
		mutant.One("records lost to a forced failover are not silently truncated", "appnode/replication/standby.go",
			"if commonEnd < r.commit && r.predatesForcedFailover() {",
			"if commonEnd < r.commit && r.predatesForcedFailover() {\n\t\tr.commit = commonEnd\n\t}\n\tif false {"),
	}
}

func TestAdminRequestMutants(t *testing.T) {
	// Use the short suite: full searches would run on for a minute after another package has killed the mutant.
	trial := mutant.Trial{Package: corePackages, Env: []string{testsize.Variable + "="}}
	mutanttest.Run(t, adminRequestMutants(), trial, nil)
}
