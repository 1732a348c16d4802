package consensus

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// TestProbeMutants checks that a test fails if the bucket's write probe is removed or runs only once.
func TestProbeMutants(t *testing.T) {
	const file = "membership_witness.go"
	mutanttest.Run(t, []mutant.Mutant{
		mutant.One("a failed probe starts a test", file, "m.probeStore(ctx); err == nil", "m.probeStore(ctx); err == nil || true"),
		mutant.One("the probe is repeated", file, "probeC = time.After(next)", "_ = next"),
	}, mutant.Trial{Package: ".", Tests: "TestProbe_", Env: []string{"UNDERSTUDY_ALL=1"}}, nil)
}

// TestAddressMutants checks that a test fails if a clone can start.
func TestAddressMutants(t *testing.T) {
	const file = "store_members.go"
	mutanttest.Run(t, []mutant.Mutant{
		mutant.One("a move needs a confirmation", file, "m.Address != s.opts.MovedFrom", "false"),
		mutant.One("a confirmation names the recorded address", file, "m.Address != s.opts.MovedFrom", `s.opts.MovedFrom == ""`),
	}, mutant.Trial{Package: ".", Tests: "RequiresConfirmedMove"}, nil)
}
