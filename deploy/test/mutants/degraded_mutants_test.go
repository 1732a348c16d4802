package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// degradedPrimaryMutants returns the mutants for replacing a primary that is alive but cannot serve.
func degradedPrimaryMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("one failed reachability check is insufficient", "monitor/failover/facts.go",
			"if w.reachability.failures < protocol.UnreachableAfter {", "if w.reachability.failures < 1 {"),
		mutant.One("another node must also fail to reach it", "monitor/failover/facts.go", " && slices.Contains(other.report.UnreachablePeers, w.name) {", " {"),
		mutant.One("stale reports do not count", "monitor/failover/facts.go", "other.liveness().LastContact.After(since)", "true"),
		mutant.One("an unresponsive node is down, not unreachable", "monitor/failover/facts.go", "case responded || ignoreFailure:", "case responded:"),
		mutant.One("an unreachable standby is not promoted", "monitor/failover/node.go", "\treturn w.checkReachable()\n", "\treturn nil\n"),
		mutant.One("the standby must respond to the monitor", "monitor/failover/facts.go", "|| w.reachability.failures > 0 ", ""),
		mutant.One("a stopping standby is no improvement", "monitor/failover/facts.go", " || w.report.Stopping {", " {"),
		mutant.One("an unchecked standby does not count as reachable", "monitor/failover/facts.go", "return w.reachability.responded && ", "return "),
		mutant.One("peers must reach the standby", "monitor/failover/facts.go", " && f.isMoreReachable(w)", ""),
		mutant.One("an unreachable primary's reports do not count", "monitor/failover/facts.go", "return name == f.primary.name", "return false"),
		mutant.One("unreachable: at most once per cooldown", "monitor/failover/facts.go",
			"&& !f.inDegradedCooldown() && f.isMoreReachable(w)", "&& f.isMoreReachable(w)"),
		mutant.One("full: at most once per cooldown", "monitor/failover/facts.go", "(recovered && !f.inDegradedCooldown())", "recovered"),
		mutant.One("a full primary that cannot start is replaced immediately", "monitor/failover/facts.go", "(takeoverTimedOut ||", "(takeoverTimedOut && false ||"),
		mutant.One("two nodes may become reachable together", "monitor/failover/facts.go", "responded && recovered", "responded"),
		mutant.One("two disks may gain free space together", "monitor/failover/facts.go", "|| (recovered && ", "|| ("),
		mutant.One("a full standby does not replace a full primary", "monitor/failover/facts.go", "return !w.report.Disk.Full && (takeover", "return (takeover"),
		mutant.One("a full disk is no better than a failed one", "monitor/failover/facts.go", "!w.report.Disk.Full && w.busy", "w.busy"),
		mutant.One("two disks may fill up at the same time", "monitor/failover/facts.go", " && now.Sub(w.fullSince) >= w.fullDiskDelay():", ":"),
		mutant.One("a failed disk is not promoted", "monitor/failover/node.go", `case w.report.Disk.Failure != "":`, "case false:"),
		mutant.One("failed: two disks may be repaired at the same time", "monitor/failover/facts.go", "return recovered && !f", "return !f"),
		mutant.One("failed: at most once per cooldown", "monitor/failover/facts.go", "return recovered && !f.inDegradedCooldown()", "return recovered"),
		mutant.One("failed: two disks may fail at the same time", "monitor/failover/facts.go", " && now.Sub(w.failedSince) >= w.fullDiskDelay():", ":"),
		mutant.One("with both disks slow, nothing changes", "monitor/failover/facts.go", "longest() < stall/minSpeedup", "longest() < stall*minSpeedup"),
		mutant.One("a slow write is remembered", "monitor/failover/facts.go", "return max(b.current, b.previous)", "return 0 * b.previous"),
		mutant.One("rebalancing does not move a map back", "monitor/failover/rebalance.go", "case f.inDegradedCooldown():", "case false:"),
		mutant.One("rebalancing avoids a slow disk", "monitor/failover/rebalance.go",
			"!to.stalledAt.IsZero() && f.now.Sub(to.stalledAt) < degradedCooldown", "false"),
	}
}

func TestDegradedPrimaryMutants(t *testing.T) {
	mutanttest.Run(t, degradedPrimaryMutants(), mutant.Trial{Package: corePackages, Tests: "Unreachable|Degraded|Closed|Disk"}, nil)
}
