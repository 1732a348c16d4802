package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// degradedPrimaryMutants returns the mutants for replacing a primary that is alive but cannot serve.
func degradedPrimaryMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("one failed reachability check is insufficient", "pkg/protocol/failover/facts.go",
			"if w.reachability.failures < protocol.UnreachableAfter {", "if w.reachability.failures < 1 {"),
		mutant.One("another node must also fail to reach it", "pkg/protocol/failover/facts.go", " && slices.Contains(other.report.UnreachablePeers, w.name) {", " {"),
		mutant.One("stale reports do not count", "pkg/protocol/failover/facts.go", "other.liveness().LastContact.After(since)", "true"),
		mutant.One("an unresponsive node is down, not unreachable", "pkg/protocol/failover/facts.go", "case responded || ignoreFailure:", "case responded:"),
		mutant.One("an unreachable standby is not promoted", "pkg/protocol/failover/node.go", "\treturn w.checkReachable()\n", "\treturn nil\n"),
		mutant.One("the standby must respond to the monitor", "pkg/protocol/failover/facts.go", "|| w.reachability.failures > 0 ", ""),
		mutant.One("a stopping standby is no improvement", "pkg/protocol/failover/facts.go", " || w.report.Stopping {", " {"),
		mutant.One("an unchecked standby does not count as reachable", "pkg/protocol/failover/facts.go", "return w.reachability.responded && ", "return "),
		mutant.One("peers must reach the standby", "pkg/protocol/failover/facts.go", " && f.isMoreReachable(w)", ""),
		mutant.One("an unreachable primary's reports do not count", "pkg/protocol/failover/facts.go", "return name == f.primary.name", "return false"),
		mutant.One("unreachable: at most once per cooldown", "pkg/protocol/failover/facts.go",
			"&& !f.inDegradedCooldown() && f.isMoreReachable(w)", "&& f.isMoreReachable(w)"),
		mutant.One("full: at most once per cooldown", "pkg/protocol/failover/facts.go", "(recovered && !f.inDegradedCooldown())", "recovered"),
		mutant.One("a full primary that cannot start is replaced immediately", "pkg/protocol/failover/facts.go", "(takeoverTimedOut ||", "(takeoverTimedOut && false ||"),
		mutant.One("two nodes may become reachable together", "pkg/protocol/failover/facts.go", "responded && recovered", "responded"),
		mutant.One("two disks may gain free space together", "pkg/protocol/failover/facts.go", "|| (recovered && ", "|| ("),
		mutant.One("a full standby does not replace a full primary", "pkg/protocol/failover/facts.go", "return !w.report.Disk.Full && (takeover", "return (takeover"),
		mutant.One("a full disk is no better than a failed one", "pkg/protocol/failover/facts.go", "!w.report.Disk.Full && w.busy", "w.busy"),
		mutant.One("two disks may fill up at the same time", "pkg/protocol/failover/facts.go", " && now.Sub(w.fullSince) >= w.fullDiskDelay():", ":"),
		mutant.One("a failed disk is not promoted", "pkg/protocol/failover/node.go", `case w.report.Disk.Failure != "":`, "case false:"),
		mutant.One("failed: two disks may be repaired at the same time", "pkg/protocol/failover/facts.go", "return recovered && !f", "return !f"),
		mutant.One("failed: at most once per cooldown", "pkg/protocol/failover/facts.go", "return recovered && !f.inDegradedCooldown()", "return recovered"),
		mutant.One("failed: two disks may fail at the same time", "pkg/protocol/failover/facts.go", " && now.Sub(w.failedSince) >= w.fullDiskDelay():", ":"),
		mutant.One("with both disks slow, nothing changes", "pkg/protocol/failover/facts.go", "longest() < stall/minSpeedup", "longest() < stall*minSpeedup"),
		mutant.One("a slow write is remembered", "pkg/protocol/failover/facts.go", "return max(b.current, b.previous)", "return 0 * b.previous"),
		mutant.One("rebalancing does not move a map back", "pkg/protocol/failover/switchover.go", "f.config.Pinned || f.inDegradedCooldown() ||", "f.config.Pinned ||"),
		mutant.One("rebalancing avoids a slow disk", "pkg/protocol/failover/switchover.go", "!to.stalledAt.IsZero() && f.now.Sub(to.stalledAt) < degradedCooldown", "false"),
	}
}

func TestDegradedPrimaryMutants(t *testing.T) {
	mutanttest.Run(t, degradedPrimaryMutants(), mutant.Trial{Package: corePackages, Tests: "Unreachable|Degraded|Closed|Disk"}, nil)
}
