package protocol_test

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// removalMutants returns the mutants for deferring the removal of a standby.
func removalMutants() []mutant.Mutant {
	const file = "failover/removal.go"
	return []mutant.Mutant{
		mutant.One("only an answer after the request ends a hold", file, "responses > deferral.responses", "responses > 0"),
		mutant.One("a hold is bounded", file, " || now.Sub(deferral.since) >= timeout", ""),
		mutant.One("a hold outlasts lost requests", file, "r.version == change.Version || ", ""),
		mutant.One("a hold outlasts a version", file, " || now.Sub(r.requestedAt) < deferralGap", ""),
		mutant.One("a hold outlasts a suspicion", file, "(!w.isSuspect() || isRepeat)", "!w.isSuspect()"),
		mutant.One("no hold follows a crash", file, " && (!w.isSuspect() || isRepeat)", ""),
	}
}

func TestRemovalMutants(t *testing.T) {
	mutanttest.Run(t, removalMutants(), mutant.Trial{Package: "./failover", Tests: "^TestDeferral_|^TestVIP_Failover"}, nil)
}
