package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// votersMutants returns the mutants for monitors with stalled disks, and for adding a monitor.
func votersMutants() []mutant.Mutant {
	const file = "monitor/failover/voters.go"
	return []mutant.Mutant{
		mutant.One("only a stalled leader isolates itself", file, "if !v.byName(leader).isStalled() {", "if false {"),
		mutant.One("only fast disks can elect", file, " || !voter.FastDisk", ""),
		mutant.One("the others elect without the leader", file, "voter.Name == leader || ", ""),
		mutant.One("voters must reach each other", file, " && slices.Contains(voter.ReachablePeers, candidate.Name)", ""),
		mutant.One("half of the voters are not a quorum", file, "n > len(v)/2", "n >= len(v)/2"),
		mutant.One("a stalled leader blocks the registry", file, "case l.isStalled():", "case false:"),
		mutant.One("a leader's failed disk blocks the registry", file, `case l.Fault != "":`, "case false:"),
		mutant.One("a failed disk does not write", file, "return errors.New(v.Fault)", "return nil"),
		mutant.One("a voter that is down does not write", file, "voter.Responding && ", ""),
		mutant.One("an addition requires a response from every voter", file, "case !voter.Responding:", "case false:"),
		mutant.One("an addition requires the latest change on every voter", file, "case voter.CommitIndex < index:", "case false:"),
	}
}

func TestVotersMutants(t *testing.T) {
	mutanttest.Run(t, votersMutants(), mutant.Trial{Package: "./monitor/failover", Tests: "Voters"}, nil)
}
