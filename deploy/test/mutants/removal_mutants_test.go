package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// removalMutants returns the mutants for deferring the removal of a standby.
func removalMutants() []mutant.Mutant {
	const file = "monitor/failover/removal.go"
	return []mutant.Mutant{
		mutant.One("only a later response ends a deferral", file, "responses > deferral.responses", "responses > 0"),
		mutant.One("a deferral times out", file, " || now.Sub(deferral.since) >= timeout", ""),
		mutant.One("a deferral outlasts lost requests", file, "r.version == change.Version || ", ""),
		mutant.One("a deferral outlasts a version", file, " || now.Sub(r.requestedAt) < deferralGap", ""),
		mutant.One("a deferral outlasts a suspicion", file, "(!w.isSuspect() || isRetry)", "!w.isSuspect()"),
		mutant.One("a crashed standby's removal is not deferred", file, " && (!w.isSuspect() || isRetry)", ""),
	}
}

func TestRemovalMutants(t *testing.T) {
	mutanttest.Run(t, removalMutants(), mutant.Trial{Package: "./monitor/failover", Tests: "^TestDeferral_"}, nil)
}
