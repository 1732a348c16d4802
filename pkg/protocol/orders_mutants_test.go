package protocol_test

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// orderMutants lists the rules for switchovers, maintenance, overrides and stopping
// nodes. The ordinary tests of this package must find each of them when it is removed.
func orderMutants() []mutant.Mutant {
	return []mutant.Mutant{
		// The plan of the monitor.
		mutant.One("only a sealed primary is replaced by a switchover", "failover/rules.go", "planSealed, planPromoting)", "planSealing, planPromoting)"),
		mutant.One("the primary's death ends a switchover", "failover/plan.go", "case p.kind == registry.KindSwitchover && s.cause != \"\":", "case false:"),
		mutant.One("a plan is bounded in time", "failover/plan.go", "!s.now.Before(p.until)", "false"),
		mutant.One("an answer belongs to its order", "failover/plan.go", "p.order != a.Order || ", ""),
		mutant.One("an automatic switchover that failed waits longer each time", "failover/plan.go", " && s.now.Before(r.until)\n", " && r.pause < 0\n"),
		mutant.One("a node that is stopping comes last", "failover/candidate.go", ", count(w.report.Stopping))", ", 0)"),
		mutant.One("a node with a full disk comes last", "failover/candidate.go", "count(w.report.Disk.Full), //", "0, //"),
		mutant.One("no planned change to a full disk", "failover/node.go", "\treturn w.whyDiskFull()\n}", "\treturn \"\"\n}"),
		mutant.One("a primary that is well keeps its place before a full disk", "failover/order.go", "why != \"\" && s.cause == \"\"", "why != \"\" && false"),
		// The seal.
		mutant.One("a seal ends in time", "replication/seal.go", "now.Sub(g.seal.since) >= g.cfg.SealFor", "false"),
		mutant.One("a newer record ends a seal", "replication/insync.go", "\tg.reopen(\"the map's record has changed\")\n", ""),
		mutant.One("a primary is sealed only when everything is committed", "replication/seal.go", "!s.reported && g.last.Seq == g.commit", "!s.reported"),
		mutant.One("no standby is added during a seal", "replication/insync.go", "g.Sealed() || !p.isRegistered(g)", "!p.isRegistered(g)"),
		// Copies of a directory.
		mutant.One("what is committed is stored when a node goes", "failover/upkeep.go", "!stamp && !u.storeDue ||", "!stamp ||"),
		{Rule: "only the registered process is added", Edits: []mutant.Edit{
			{File: "registry/insync.go", Old: "if !ok || !slices.Contains(c.Added, protocol.ReplicaBoot{UUID: u, Boot: node.Boot}) {", New: "if !ok {"},
			{File: "replication/insync.go", Old: "return g.places[p.uuid].Boot == p.boot", New: "return true"},
		}},
		// Leaving.
		mutant.One("a held-out replica is not added", "mapconfig.go", "!r.IsLeaving(u) && !r.IsHeldOut(u)", "!r.IsLeaving(u)"),
		mutant.One("a held-out replica leaves the set", "registry/insync.go", "if r.IsInSync(u) && !slices.Contains(leaving, u) {", "if false {"),
		mutant.One("a held-out replica leaves the view", "replication/insync.go", "p.entering = p.entering && g.record.MayAdd(u)", "_, _ = u, p"),
		mutant.One("a leaving replica is removed", "replication/insync.go", "\tcase g.record.IsLeaving(p.uuid):\n\t\treturn whyLeaving\n", ""),
		mutant.One("an unfit replica does not block a leaving candidate", "registry/promote.go", " && !slices.Contains(c.Unfit, u)", ""),
		mutant.One("a node exits when another copy counts", "replication/replica.go", "|| len(r.record.InSync) == 1", "|| len(r.record.InSync) >= 1"),
		mutant.One("a leave request applies to one boot", "registry/insync.go", "n.UUID != c.UUID || n.Boot != c.Boot", "n.UUID != c.UUID"),
		mutant.One("a primary hands over before it leaves", "registry/insync.go", "r.IsInSync(c.UUID) && r.Primary.UUID != c.UUID &&", "r.IsInSync(c.UUID) &&"),
		// Overrides.
		mutant.One("an override leaves one copy that counts", "registry/promote.go", "c.Primary, []protocol.UUID{u}, nil, nil", "c.Primary, append(r.InSync, u), nil, nil"),
		mutant.One("an override waits until the old primary is silent", "failover/order.go", "known && ago >= s.cfg.OverrideGuard", "true"),
		mutant.One("an override requires that no replica in sync can take over", "failover/order.go", "case s.candidate != nil:\n\t\treturn problem.Errorf(problem.WouldLoseData", "case false:\n\t\treturn problem.Errorf(problem.WouldLoseData"),
		mutant.One("history is given up only after an override", "replication/standby.go", "r.record.OverrideEpoch > r.last.Epoch && ", ""),
		mutant.One("records that an override gave up are not cut off silently", "replication/standby.go", "if part < r.commit && r.overridden() {", "if part < r.commit && r.overridden() {\n\t\tr.commit = part\n\t}\n\tif false {"),
	}
}

// TestOrderMutants requires that the ordinary tests of this package find every mutant.
func TestOrderMutants(t *testing.T) {
	mutanttest.Run(t, orderMutants(), mutant.Trial{Package: "./..."}, nil)
}
