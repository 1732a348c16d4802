package consensus

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// TestProbeMutants requires that a test fails if the bucket's write probe is removed or runs only once.
func TestProbeMutants(t *testing.T) {
	const file = "membership_bucket.go"
	mutanttest.Run(t, []mutant.Mutant{
		mutant.One("a failed probe starts a test", file, "m.probeStore(ctx); err == nil", "m.probeStore(ctx); err == nil || true"),
		mutant.One("the probe is repeated", file, "probeDue = time.After(next)", "_ = next"),
	}, mutant.Trial{Package: ".", Tests: "TestProbe_", Env: []string{"UNDERSTUDY_ALL=1"}}, nil)
}
