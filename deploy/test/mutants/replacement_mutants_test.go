package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// replacementMutants returns the mutants for admitting a new data directory under a registered node name.
func replacementMutants() []mutant.Mutant {
	const file = "monitor/failover/node_replacement.go"
	return []mutant.Mutant{
		mutant.One("an in-sync directory keeps its name", "monitor/failover/internal/admission/replacement.go",
			"s.checkNotInSync(); err != nil", "s.checkNotInSync(); false"),
		mutant.One("an unresponsive node keeps its name until the delay", "monitor/failover/internal/admission/replacement.go",
			"now.Sub(s.directoryIdleSince()) >= s.ReplaceDelay", "true"),
		mutant.One("only a dead node loses its name", "monitor/failover/internal/admission/replacement.go", "if s.isDead() && (", "if ("),
		mutant.One("the same address alone is insufficient", "monitor/failover/internal/admission/replacement.go", "s.liveness.Exited && ", ""),
		mutant.One("a closed connection alone is insufficient", "monitor/failover/internal/admission/replacement.go", " && report.Address == s.entry.Address", ""),
		mutant.One("any report shows that a node has not exited", "monitor/detector/detector.go", "n.Exited = false", ""),
		mutant.One("an unregistered restart counts as contact", "monitor/failover/internal/admission/replacement.go",
			"return protocol.MaxTime(since, c.LastContact)", "return since"),
		mutant.One("a delayed probe response admits no replacement", "monitor/failover/internal/admission/claim.go",
			"s.checkNameFree(pending.Report, now) != nil", "false"),
		mutant.One("an admin request cannot displace a live node", file, "!w.isDead() || oldNodeRunning", "oldNodeRunning && false"),
		mutant.One("an admin request cannot choose between replacements", file, "len(waiting) > 1", "false"),
		mutant.One("a forced failover admits replacements only with confirmation", file, "if !stopped {", "if false {"),
		mutant.One("a forced failover admits replacements only for in-sync replicas", file, "!f.config.IsInSync(w.entry.UUID)", "false"),
		mutant.One("a forced failover skips the primaries of other maps", file, "skipped[w.name] = true", "skipped[w.name] = false"),
		mutant.One("a forced failover to a replacement requires confirmation", "monitor/failover/admin.go", "to.isPendingReplacement() && !stopped", "false"),
		mutant.One("a replacement may have a longer journal", "monitor/failover/discard.go", "longer = append(longer, replacement.Report)", "_ = replacement"),
		mutant.One("a clone needs an operator", "monitor/failover/internal/admission/claim.go", "if s.isKnownClone(report, now) {", "if false {"),
		mutant.One("a node outside all in-sync sets moves unconfirmed", "monitor/failover/internal/admission/claim.go", " || s.canMoveUnconfirmed(now):", ":"),
		mutant.One("an in-sync node does not move unconfirmed", "monitor/failover/internal/admission/claim.go",
			"s.isDead() && s.checkNotInSync() == nil && ", "s.isDead() && "),
		mutant.One("an unconfirmed move waits a minute", "monitor/failover/internal/admission/claim.go", " && now.Sub(s.liveness.IdleSince) >= s.ReplaceDelay", ""),
	}
}

func TestReplacementMutants(t *testing.T) {
	mutanttest.Run(t, replacementMutants(), mutant.Trial{Package: "./monitor/failover/...", Tests: "^Test(Admit|Replacement|Claim|Move)_"}, nil)
}
