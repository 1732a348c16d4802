package protocol_test

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// degradedPrimaryMutants returns the mutants for replacing a primary that is alive but cannot serve.
func degradedPrimaryMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("one unanswered question proves nothing", "failover/facts.go", "if w.reach.failures < protocol.UnreachableAfter {", "if w.reach.failures < 1 {"),
		mutant.One("another node must get no answer either", "failover/facts.go", " && slices.Contains(other.report.Closed, w.name) {", " {"),
		mutant.One("old reports do not count", "failover/facts.go", "other.live().HeardAt.After(since)", "true"),
		mutant.One("a silent node is down, not closed", "failover/facts.go", "case responded || isExcused:", "case responded:"),
		mutant.One("a closed standby is not promoted", "failover/node.go", "\treturn w.checkReachable()\n", "\treturn nil\n"),
		mutant.One("the standby must answer the monitor", "failover/facts.go", "|| w.reach.failures > 0 ", ""),
		mutant.One("a standby that stops does no better", "failover/facts.go", " || w.report.Stopping {", " {"),
		mutant.One("no answer yet is not an answer", "failover/facts.go", "return w.reach.responded && ", "return "),
		mutant.One("others must reach the standby", "failover/facts.go", " && f.isReachedByMore(w)", ""),
		mutant.One("what a closed primary says does not count", "failover/facts.go", "return name == f.primary.name", "return false"),
		mutant.One("unreachable: once after ten minutes", "failover/facts.go", "&& !f.inDegradedCooldown() && f.isR", "&& f.isR"),
		mutant.One("full: once after ten minutes", "failover/facts.go", "(recovered && !f.inDegradedCooldown())", "recovered"),
		mutant.One("a full primary that cannot begin is replaced at once", "failover/facts.go", "(cannotBegin ||", "(cannotBegin && false ||"),
		mutant.One("two nodes may open at the same time", "failover/facts.go", "responded && recovered", "responded"),
		mutant.One("two disks may get room at the same time", "failover/facts.go", "|| (recovered && ", "|| ("),
		mutant.One("no standby with a full disk relieves a full primary", "failover/facts.go", "return !w.report.Disk.Full && (cannot", "return (cannot"),
		mutant.One("a full disk is no better than a failed one", "failover/facts.go", "!w.report.Disk.Full && w.busy", "w.busy"),
		mutant.One("two disks may fill up at the same time", "failover/facts.go", " && now.Sub(w.fullSince) >= w.fullDiskDelay():", ":"),
		mutant.One("a failed disk is not promoted", "failover/node.go", `case w.report.Disk.Failed != "":`, "case false:"),
		mutant.One("failed: two disks may be repaired at the same time", "failover/facts.go", "return recovered && !f", "return !f"),
		mutant.One("failed: once after ten minutes", "failover/facts.go", "return recovered && !f.inDegradedCooldown()", "return recovered"),
		mutant.One("failed: two disks may fail at the same time", "failover/facts.go", " && now.Sub(w.failedSince) >= w.fullDiskDelay():", ":"),
		mutant.One("with both disks slow, nothing changes", "failover/facts.go", "longest() < stall/minSpeedup", "longest() < stall*minSpeedup"),
		mutant.One("a slow write counts for a while", "failover/facts.go", "return max(b.current, b.previous)", "return 0 * b.previous"),
		mutant.One("the balance does not move a map back", "failover/switchover.go", "f.config.Placed || f.inDegradedCooldown() ||", "f.config.Placed ||"),
		mutant.One("the balance gives a slow disk no maps", "failover/switchover.go", "!to.stalledAt.IsZero() && f.now.Sub(to.stalledAt) < degradedCooldown", "false"),
	}
}

func TestDegradedPrimaryMutants(t *testing.T) {
	mutanttest.Run(t, degradedPrimaryMutants(), mutant.Trial{Package: "./...", Tests: "Unreachable|Degraded|Closed|Disk"}, nil)
}
