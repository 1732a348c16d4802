package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// unverifiedMutants returns the mutants for promoting a restarted replica.
func unverifiedMutants() []mutant.Mutant {
	const file = "monitor/failover/unverified.go"
	return []mutant.Mutant{
		mutant.One("a restarted replica is unverified", "appnode/replication/replica.go", "return !r.verified", "return false"),
		mutant.One("a standby is verified only at the primary's commit", "appnode/replication/standby.go", "r.commit >= r.standby.primaryCommit && ", ""),
		mutant.One("a standby is verified only by a commit of its epoch", "appnode/replication/standby.go", " && r.Committed().Epoch == r.accepted", ""),
		mutant.One("a running standby ranks above an unverified one", "monitor/failover/promote.go", "w.isUnverified(f.id),", "false,"),
		mutant.One("an unverified replica needs every reported commit", "monitor/failover/node.go",
			"w.isUnverified(config.Map) && watched != nil", "false && watched != nil"),
		mutant.One("a longer journal rejects an unverified replica", "monitor/failover/promote.go", "longer != nil {", "longer != nil && false {"),
		mutant.One("only a promotable replica rejects a shorter one", file, "f.checkUsable(u, other) == nil && ", "other != nil && "),
		mutant.One("the promotion waits for a second replica", "monitor/failover/rules.go", `f.cause != "" && len(f.uncomparedReplicas()) > 0`, "false"),
		mutant.One("the promotion waits for a replica that is ahead", file, "compared && !behind", "compared || behind"),
		mutant.One("a missing replica is unverified", file, " || replica.Position.Seq == 0", ""),
		mutant.One("only a recent report is a comparison", file, "f.now.Sub(w.liveness().LastContact) > w.expiry()", "w.liveness().LastContact.IsZero()"),
		mutant.One("a suspension extends the wait", "monitor/detector/detector.go", "n.FirstContact.Add(gap)", "n.FirstContact.Add(0)"),
		mutant.One("the wait for a second replica is bounded", file, " || f.comparisonTimeLeft() <= 0", ""),
	}
}

func TestUnverifiedMutants(t *testing.T) {
	mutanttest.Run(t, unverifiedMutants(), mutant.Trial{Package: corePackages, Tests: "^TestUnverified_|^TestSimulation_TruncatedJournal"}, nil)
}
