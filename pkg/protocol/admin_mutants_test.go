package protocol_test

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
		mutant.One("only a sealed primary is replaced by a switchover", "failover/rules.go", "planQuiesced, planPromoting)", "planQuiescing, planPromoting)"),
		mutant.One("the primary's death ends a switchover", "failover/switchover.go", "case p.kind == registry.KindSwitchover && f.cause != \"\":", "case false:"),
		mutant.One("a plan is bounded in time", "failover/switchover.go", "!f.now.Before(p.deadline)", "false"),
		mutant.One("an answer belongs to its order", "failover/switchover.go", "p.requestID == requestID && ", ""),
		mutant.One("an automatic switchover that failed waits longer each time", "failover/switchover.go", " && f.now.Before(b.until)\n", " && b.delay < 0\n"),
		mutant.One("a node that is stopping comes last", "failover/promote.go", ", oneIf(w.report.Stopping))", ", 0)"),
		mutant.One("a node with a full disk comes last", "failover/promote.go", "oneIf(w.report.Disk.Full),", "0,"),
		mutant.One("no planned change to a full disk", "failover/node.go", "\treturn w.checkFreeSpace()\n}", "\treturn nil\n}"),
		mutant.One("a primary that is well keeps its place before a full disk", "failover/admin.go", `err != nil && f.cause == ""`, "err != nil && false"),
		// Quiescing.
		mutant.One("a seal ends in time", "replication/quiesce.go", "now.Sub(p.quiesce.since) >= p.limits.QuiesceTimeout", "false"),
		mutant.One("a newer record ends a seal", "replication/insync.go", "\tp.reopen(\"the map configuration has changed\")\n", ""),
		mutant.One("a primary is sealed only when everything is committed", "replication/quiesce.go", "!p.quiesce.reported && p.last.Seq == p.commit", "!p.quiesce.reported"),
		mutant.One("no standby is added during a seal", "replication/insync.go", "case p.Quiesced():", "case false:"),
		// Cloned data directories.
		mutant.One("what is committed is stored when a node goes", "failover/housekeeping.go", "(!needsGeneration && !m.housekeeping.storeWanted) ||", "!needsGeneration ||"),
		{Rule: "only the registered process is added", Edits: []mutant.Edit{
			{File: "registry/insync.go", Old: "if !ok || !slices.Contains(c.Added, protocol.ReplicaIncarnation{UUID: u, Incarnation: node.Incarnation}) {", New: "if !ok {"},
			{File: "replication/insync.go", Old: "return p.registered[standby.uuid].Incarnation == standby.incarnation", New: "return true"},
		}},
		// Leaving the in-sync set.
		mutant.One("a held-out replica is not added", "mapconfig.go", "!c.IsLeaving(u) && !c.IsInMaintenance(u)", "!c.IsLeaving(u)"),
		mutant.One("a held-out replica leaves the set", "registry/insync.go", "if config.IsInSync(u) && !slices.Contains(leaving, u) {", "if false {"),
		mutant.One("a held-out replica leaves the view", "replication/insync.go", "standby.entering = standby.entering && p.config.MayAdd(u)", "_, _ = u, standby"),
		mutant.One("a leaving replica is removed", "replication/insync.go", "\tcase p.config.IsLeaving(standby.uuid):\n\t\treturn reasonLeaving\n", ""),
		mutant.One("an unfit replica does not block a leaving candidate", "registry/promote.go", " && !slices.Contains(p.Unfit, u)", ""),
		mutant.One("a node exits when another copy counts", "replication/replica.go", "|| len(r.config.InSync) == 1", "|| len(r.config.InSync) >= 1"),
		mutant.One("a leave request applies to one boot", "registry/insync.go", "n.UUID != l.UUID || n.Incarnation != l.Incarnation", "n.UUID != l.UUID"),
		mutant.One("a primary hands over before it leaves", "registry/insync.go", "config.IsInSync(l.UUID) && config.Primary.UUID != l.UUID &&", "config.IsInSync(l.UUID) &&"),
		// Forced failovers.
		mutant.One("an override leaves one copy that counts", "registry/promote.go", "config.InSync = []protocol.UUID{u}", "config.InSync = append(config.InSync, u)"),
		mutant.One("an override waits until the old primary is silent", "failover/admin.go", "(known && ago >= f.m.cfg.ForcedFailoverDelay)", "true"),
		mutant.One("an override requires that no replica in sync can take over", "failover/admin.go", "case f.candidate != nil:", "case false:"),
		mutant.One("an override passes no running node that has more", "failover/admin.go", "len(longer) > 0 {", "len(longer) > 9 {"),
		mutant.One("an unregistered process can have more", "failover/discard.go", "longer = append(longer, c.Report)", "_ = c"),
		mutant.One("an override waits until each node is heard or down", "failover/discard.go", "w.live().HeardAt.IsZero() && !w.isDead()", "false"),
		mutant.One("a restore gives up no copy that is not named", "failover/lost.go", "if first != nil {", "if false {"),
		mutant.One("a restore begins on an empty node", "failover/lost.go", "hasRecords || ", "hasRecords && "),
		mutant.One("a map with a candidate is not lost", "failover/lost.go", " && f.candidate == nil", ""),
		mutant.One("a restore waits until each map is lost or served", "failover/lost.go", " && !f.isSettled()", " && false"),
		mutant.One("history is given up only after an override", "replication/standby.go", "r.config.ForcedEpoch > r.last.Epoch && ", ""),
		mutant.One("records that an override gave up are not cut off silently", "replication/standby.go", "if commonEnd < r.commit && r.predatesForcedFailover() {", "if commonEnd < r.commit && r.predatesForcedFailover() {\n\t\tr.commit = commonEnd\n\t}\n\tif false {"),
	}
}

func TestAdminRequestMutants(t *testing.T) {
	// Use the short size: full-size searches would run on for a minute after another package has killed the mutant.
	trial := mutant.Trial{Package: "./...", Env: []string{testsize.Variable + "="}}
	mutanttest.Run(t, adminRequestMutants(), trial, nil)
}
