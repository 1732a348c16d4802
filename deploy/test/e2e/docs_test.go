package e2e

import (
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/web"
)

var (
	heading  = regexp.MustCompile(`(?m)^#+ (.+)$`)
	link     = regexp.MustCompile(`\]\(([^)#\s]*)#?([^)\s]*)\)`)
	unlinked = regexp.MustCompile(`[^\p{L}\p{N} _-]`) // left out of an anchor

	flagHelp  = regexp.MustCompile(`(?m)^  -(\S+).*\n    \t.*?(?: \(default "?([^)"]+)"?\))?$`)
	flagRow   = regexp.MustCompile("(?m)^\\| `-(\\S+)` \\| (?:`(.+?)` )?\\|")
	errorRow  = regexp.MustCompile("(?m)^\\| (`.+`) \\| (\\d+) \\|")
	errorCode = regexp.MustCompile("`(\\w+)`")
)

// TestLinks follows every link from a page of the repository to another one.
func TestLinks(t *testing.T) {
	build.DependOnSources(t)
	anchors := map[string]map[string]bool{} // by page
	texts := map[string]string{}
	err := filepath.WalkDir(root, func(path string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir() && path != root && strings.HasPrefix(d.Name(), "."):
			return filepath.SkipDir
		case filepath.Ext(path) != ".md":
			return nil
		}
		text, err := os.ReadFile(path)
		texts[path], anchors[path] = string(text), map[string]bool{"": true}
		for _, h := range heading.FindAllStringSubmatch(string(text), -1) {
			anchor := unlinked.ReplaceAllString(strings.ToLower(h[1]), "")
			anchors[path][strings.ReplaceAll(anchor, " ", "-")] = true
		}
		return err
	})
	require.NoError(t, err)
	for page, text := range texts {
		for _, to := range link.FindAllStringSubmatch(text, -1) {
			if strings.Contains(to[1], "://") {
				continue
			}
			target := page
			if to[1] != "" {
				target = filepath.Join(filepath.Dir(page), to[1])
			}
			_, err := os.Stat(target)
			require.NoError(t, err, "%s links to %s", page, to[0])
			require.True(t, to[2] == "" || anchors[target][to[2]], "%s links to %s, which has no such heading", page, to[0])
		}
	}
}

// TestSettingsAreDocumented compares docs/settings.md with what the programs say.
func TestSettingsAreDocumented(t *testing.T) {
	build.DependOnSources(t)
	page, err := os.ReadFile(filepath.Join(root, "docs", "settings.md"))
	require.NoError(t, err)
	chapters := map[string]string{}
	for chapter := range strings.SplitSeq(string(page), "\n## ") {
		name, text, _ := strings.Cut(chapter, "\n")
		chapters[name] = text
	}
	for program, text := range map[string]string{
		binaries.Monitor: chapters["Monitor"] + chapters["Cluster"],
		binaries.Appnode: chapters["Node"],
	} {
		help, err := exec.CommandContext(t.Context(), program, "-help").CombinedOutput()
		require.NoError(t, err)
		actual, documented := map[string]string{}, map[string]string{}
		for _, f := range flagHelp.FindAllStringSubmatch(string(help), -1) {
			actual[f[1]] = f[2]
		}
		for _, f := range flagRow.FindAllStringSubmatch(text, -1) {
			documented[f[1]] = f[2]
		}
		require.Equal(t, actual, documented, "the flags of %s and their defaults", filepath.Base(program))
	}
}

// TestErrorCodesAreDocumented compares docs/http.md with the list of codes.
func TestErrorCodesAreDocumented(t *testing.T) {
	build.DependOnSources(t)
	page, err := os.ReadFile(filepath.Join(root, "docs", "http.md"))
	require.NoError(t, err)
	rows := errorRow.FindAllStringSubmatch(string(page), -1)
	require.NotEmpty(t, rows)
	for _, row := range rows {
		for _, code := range errorCode.FindAllStringSubmatch(row[1], -1) {
			require.Contains(t, problem.Codes(), problem.Code(code[1]))
			require.Equal(t, strconv.Itoa(web.Status(problem.Code(code[1]))), row[2], code[1])
		}
	}
}
