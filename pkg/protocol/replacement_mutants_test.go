package protocol_test

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// replacementMutants returns the mutants for admitting a new data directory under a registered node name.
func replacementMutants() []mutant.Mutant {
	const file = "failover/replacement.go"
	return []mutant.Mutant{
		mutant.One("a directory in sync keeps its name", "failover/internal/admission/replacement.go", "s.checkNotInSync(); err != nil", "s.checkNotInSync(); false"),
		mutant.One("a silent node keeps its name for a while", "failover/internal/admission/replacement.go", "now.Sub(s.directorySilentSince()) >= s.ReplaceDelay", "true"),
		mutant.One("only a node that is down loses its name", "failover/internal/admission/replacement.go", "if s.isDead() && (", "if ("),
		mutant.One("the same address alone proves nothing", "failover/internal/admission/replacement.go", "s.live.Exited && ", ""),
		mutant.One("a closed connection alone proves nothing", "failover/internal/admission/replacement.go", " && report.Address == s.entry.Address", ""),
		mutant.One("any report shows that a node has not exited", "failover/internal/detector/detector.go", "n.Exited, n.PortClosed, n.staleUpTo =", "_, n.PortClosed, n.staleUpTo ="),
		mutant.One("a restart that is not registered ends the silence", "failover/internal/admission/replacement.go", "return later(since, c.HeardAt)", "return since"),
		mutant.One("a late answer admits no newcomer", "failover/internal/admission/claim.go", "s.checkNameFree(pending.Report, now) != nil", "false"),
		mutant.One("no order displaces a node that is heard", file, "!w.isDead() || incumbentRuns", "incumbentRuns && false"),
		mutant.One("no order chooses between newcomers", file, "len(waiting) > 1", "false"),
		mutant.One("an override admits newcomers only with the statement", file, "if !stopped {", "if false {"),
		mutant.One("an override admits newcomers only for replicas in sync", file, "!f.config.IsInSync(w.entry.UUID)", "false"),
		mutant.One("an override leaves the primaries of other maps", file, "skipped[w.name] = true", "skipped[w.name] = false"),
		mutant.One("an override to a newcomer needs the statement", "failover/admin.go", "to.isStandIn() && !stopped", "false"),
		mutant.One("a newcomer can have more", "failover/discard.go", "longer = append(longer, replacement.Report)", "_ = replacement"),
		mutant.One("a node outside all in-sync sets moves unconfirmed", "failover/internal/admission/claim.go", " || s.mayMoveUnconfirmed(now):", ":"),
		mutant.One("an in-sync node does not move unconfirmed", "failover/internal/admission/claim.go", "s.isDead() && s.checkNotInSync() == nil && ", "s.isDead() && "),
		mutant.One("an unconfirmed move waits a minute", "failover/internal/admission/claim.go", " && now.Sub(s.live.SilentSince) >= s.ReplaceDelay", ""),
	}
}

func TestReplacementMutants(t *testing.T) {
	mutanttest.Run(t, replacementMutants(), mutant.Trial{Package: "./failover/...", Tests: "^Test(Admit|Replacement|Claim|Move)_"}, nil)
}
