package style

import (
	"os"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testpattern"
)

var (
	selection   = regexp.MustCompile(` -(?:run|skip) '?([A-Z][a-z][\w|]*)`)
	packagePath = regexp.MustCompile(`\./[a-z][\w/]*(?:\.\.\.)?`)
)

// mutanttest checks the patterns of the mutants.
func TestScripts_SelectExistingTests(t *testing.T) {
	t.Chdir(root)
	for _, file := range []string{".ci/run", ".ci/long", "Makefile", "CONTRIBUTING.md"} {
		text, err := os.ReadFile(file)
		require.NoError(t, err)
		require.Regexp(t, selection, string(text), file)

		for line := range strings.Lines(strings.ReplaceAll(string(text), "\\\n", "")) {
			_, command, _ := strings.Cut(line, "go test")
			command, _, _ = strings.Cut(command, "`")

			// A test may be skipped in any package, but each listed package must have one to run.
			run := ""
			if match := selection.FindStringSubmatch(command); strings.Contains(command, " -skip ") {
				require.NotNil(t, match, "%s: write the pattern in the command: %s", file, line)
				require.NoError(t, testpattern.Check(match[1], "./..."), file)
			} else if match != nil {
				run = match[1]
			}
			for _, pkg := range packagePath.FindAllString(command, -1) {
				require.NoError(t, testpattern.Check(run, pkg), file)
			}
		}
	}
}

func TestPatternCheck_RequiresEveryAlternative(t *testing.T) {
	require.NoError(t, testpattern.Check("^Test(Scripts|PatternCheck)_|DocLinks/subtest", "."))
	require.ErrorContains(t, testpattern.Check("^Test(Scripts|Missing)_", "."), `"^TestMissing_" matches no test`)
	require.Error(t, testpattern.Check("", "../integration"), "its tests are in subdirectories")
	require.NoError(t, testpattern.Check("", "../integration/..."))
	require.ErrorIs(t, testpattern.Check("", "missing"), os.ErrNotExist)
}
