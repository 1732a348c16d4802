package mutants

import (
	"regexp"
	"slices"
	"strconv"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// mutantStates is the number of states per scope within which a mutant must be killed.
const mutantStates = "100000"

var counterexamplePattern = regexp.MustCompile(`Messages: +\t(.*): found in (\d+) steps: (.*)`)

// TestExplorationMutants checks that the exploration kills every mutant, and logs the shortest counterexample.
func TestExplorationMutants(t *testing.T) {
	trial := mutant.Trial{Package: "./appnode/replication", Tests: "^TestExploration$", Env: []string{"UNDERSTUDY_EXPLORE=" + mutantStates}}
	mutanttest.Run(t, slices.Concat(mutants(), scriptedMutants()), trial, func(t *testing.T, r mutant.Result) {
		shortest, scope, finding := 1<<30, "", ""
		for _, f := range counterexamplePattern.FindAllStringSubmatch(r.Output, -1) {
			if n, err := strconv.Atoi(f[2]); err == nil && n < shortest {
				shortest, scope, finding = n, f[1], f[3]
			}
		}
		require.NotEmpty(t, finding, "the mutant failed without a violation:\n%s", r.Tail())
		t.Logf("%d steps, %s: %s", shortest, scope, finding)
	})
}
