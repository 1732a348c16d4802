package mutant

import (
	"os"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

const subject = "testdata/subject/subject.go"

// try runs the subject's tests against a mutant of it.
func try(t *testing.T, m Mutant, trial Trial) (Result, error) {
	t.Helper()
	trial.Package = "./testdata/subject"
	return m.Try(t.Context(), t.TempDir(), trial)
}

func TestTry_CatchesMutantWithoutModifyingSource(t *testing.T) {
	testsize.FullOnly(t)
	before, err := os.ReadFile(subject)
	require.NoError(t, err)
	t.Setenv(Env, "1") // must not be inherited, or the subject's tests would run their own mutants
	r, err := try(t, One("the larger", subject, "a > b", "a < b"), Trial{})
	require.NoError(t, err)
	require.Equal(t, []string{"TestLarger"}, r.Caught)
	require.Contains(t, r.Tail(), "wrong")
	after, err := os.ReadFile(subject)
	require.NoError(t, err)
	require.Equal(t, before, after)
}

func TestTry_ReportsSurvivor(t *testing.T) {
	testsize.FullOnly(t)
	same := One("no rule", subject, "a > b", "a >= b")
	r, err := try(t, same, Trial{})
	require.NoError(t, err)
	require.Empty(t, r.Caught)
	r, err = try(t, One("the larger", subject, "a > b", "a < b"), Trial{Tests: "^TestEnvironment$"})
	require.NoError(t, err)
	require.Empty(t, r.Caught)
	r, err = try(t, same, Trial{Env: []string{"SUBJECT=1"}})
	require.NoError(t, err)
	require.Equal(t, []string{"TestEnvironment"}, r.Caught)
}

func TestTry_AppliesEditsInOrder(t *testing.T) {
	testsize.FullOnly(t)
	m := Mutant{"both", []Edit{{subject, "a > b", "a < b"}, {subject, "a < b", "b < a"}}}
	require.NoError(t, m.Check())
	r, err := try(t, m, Trial{})
	require.NoError(t, err)
	require.Empty(t, r.Caught, "the second undoes the first")
}

func TestTry_FailsOnInconclusiveTrial(t *testing.T) {
	testsize.FullOnly(t)
	for name, test := range map[string]struct {
		edit     Edit
		trial    Trial
		wantText string
	}{
		"build failure":   {Edit{subject, "return b", "return c"}, Trial{}, "undefined: c"},
		"test timeout":    {Edit{subject, "return b", "for {\n\t}"}, Trial{Timeout: time.Second}, "tests timed out after 1s"},
		"no match":        {Edit{subject, "return c", "return d"}, Trial{}, "found 0 times"},
		"ambiguous match": {Edit{subject, "\treturn", "\treturn 1 +"}, Trial{}, "found 2 times"},
		"missing file":    {Edit{"testdata/nothing.go", "a", "b"}, Trial{}, "no such file"},
	} {
		t.Run(name, func(t *testing.T) {
			r, err := try(t, Mutant{"a rule", []Edit{test.edit}}, test.trial)
			require.ErrorContains(t, err, test.wantText, r.Output)
		})
	}
}

func TestTry_CountsPanicAsCaught(t *testing.T) {
	testsize.FullOnly(t)
	r, err := try(t, One("no exit", subject, "if a > b {", "go func() { panic(\"on its own\") }()\n\tfor {\n\t}\n\tif a > b {"), Trial{})
	require.NoError(t, err)
	require.Equal(t, []string{"panic: on its own"}, r.Caught)
}
