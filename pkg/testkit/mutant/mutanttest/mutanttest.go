// Package mutanttest runs the mutants of a package as a test.
//
// The package is for tests. It may import the rest of pkg, except the library.
package mutanttest

import (
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/testpattern"
)

// Run verifies that every mutant still applies to the source, and that the trial selects existing tests.
//
// If the [mutant.Env] environment variable is set, it also
// verifies that the trial's tests fail for each mutant, and calls found, if non-nil, to check how they failed.
func Run(t *testing.T, mutants []mutant.Mutant, trial mutant.Trial, found func(*testing.T, mutant.Result)) {
	t.Helper()
	require.NoError(t, testpattern.Check(trial.Tests, strings.Fields(trial.Package)...))
	for _, m := range mutants {
		require.NoError(t, m.Check())
	}
	t.Run("are caught", func(t *testing.T) {
		if os.Getenv(mutant.Env) == "" {
			t.Skipf("set %s=1 to run the tests against every mutant: it takes minutes", mutant.Env)
		}
		for _, m := range mutants {
			t.Run(m.Rule, func(t *testing.T) {
				r, err := m.Try(t.Context(), t.TempDir(), trial)
				require.NoError(t, err)
				require.NotEmpty(t, r.Caught, "the mutant survived:\n%s", r.Tail())
				if found != nil {
					found(t, r)
					return
				}
				t.Logf("caught by %s, in %.1f s", strings.Join(r.Caught, ", "), r.Elapsed.Seconds())
			})
		}
	})
}
