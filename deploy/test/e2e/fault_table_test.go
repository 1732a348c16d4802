package e2e

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
)

const faultCases = 45

var (
	testDeclPattern      = regexp.MustCompile(`(?m)^func (Test\w+)\(`)
	testReferencePattern = regexp.MustCompile("`(Test\\w+)`")
	faultRow             = regexp.MustCompile(`(?m)^\| (\d+) \| ([^|]+) \| ([^|]*) ?\| ([^|]*) ?\| ([^|]*) ?\|$`)
)

// Every case must have a row that lists tests, and each test must be in the tier that its column indicates.
func TestFaultTable_ListsExistingTests(t *testing.T) {
	build.DependOnSources(t)
	text, err := os.ReadFile("README.md")
	require.NoError(t, err)
	declared := declaredTests(t, filepath.Join("..", "..", ".."))
	rows := faultRow.FindAllStringSubmatch(string(text), -1)
	require.Len(t, rows, faultCases)
	for i, row := range rows {
		require.Equal(t, strconv.Itoa(i+1), row[1])
		waiting := strings.Contains(row[3], "with several monitors")
		require.True(t, waiting || testReferencePattern.MatchString(row[0]), "case %s names no test", row[1])
		for column, tier := range map[string]func(dir string) bool{
			row[3]: func(dir string) bool { return dir == "deploy/test/e2e" },
			row[4]: func(dir string) bool { return dir == "deploy/test/integration" },
			row[5]: func(dir string) bool { return !strings.HasPrefix(dir, "deploy") || dir == "deploy/test/simulation" },
		} {
			for _, name := range testReferencePattern.FindAllStringSubmatch(column, -1) {
				require.True(t, slices.ContainsFunc(declared[name[1]], tier), "case %s: %s is in %q", row[1], name[1], declared[name[1]])
			}
		}
	}
	for _, name := range testReferencePattern.FindAllStringSubmatch(string(text), -1) {
		require.NotEmpty(t, declared[name[1]], "%s does not exist", name[1])
	}
}

// declaredTests maps the name of every test under root to the directories that declare it.
func declaredTests(t *testing.T, root string) map[string][]string {
	t.Helper()
	all := map[string][]string{}
	err := filepath.WalkDir(root, func(path string, d fs.DirEntry, err error) error {
		if err != nil || !strings.HasSuffix(path, "_test.go") {
			return err
		}
		source, err := os.ReadFile(path)
		if err != nil {
			return err
		}
		dir, err := filepath.Rel(root, filepath.Dir(path))
		for _, found := range testDeclPattern.FindAllStringSubmatch(string(source), -1) {
			all[found[1]] = append(all[found[1]], filepath.ToSlash(dir))
		}
		return err
	})
	require.NoError(t, err)
	return all
}
