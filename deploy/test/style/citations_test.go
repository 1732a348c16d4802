package style

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
	"understudy.example/pkg/testkit/testsize"
)

var (
	heading          = regexp.MustCompile(`(?m)^#+ (?:\d+\. )?(.*)`)
	quotedTitle      = regexp.MustCompile(`"([^"]+)"`)
	commentLineBreak = regexp.MustCompile(`\n\s*//\s*`)
)

// Comments cite a design document as in: see "Failover" and "Rejoining" in PROTOCOL.md. A section's number tells the
// reader nothing, and still looks right after the sections have been reordered.
func TestCitations_NameExistingTitles(t *testing.T) {
	testsize.FullOnly(t)
	build.DependOnSources(t)

	for _, document := range []string{"PROTOCOL.md", "pkg/kv/DESIGN.md"} {
		titles := readTitles(t, document)
		name := regexp.QuoteMeta(document)
		byTitle := regexp.MustCompile(`(?:"[^"]+"(?:, | and ))*"[^"]+" in ` + name)
		byNumber := regexp.MustCompile(`[Ss]ections? \d[\d, and]* (?:of|in) ` + name + `|` + name + `,? sections? \d+`)

		checked := 0
		for path, source := range sourcesContaining(t, document) {
			text := commentLineBreak.ReplaceAllString(source, " ")
			require.Empty(t, byNumber.FindString(text), "%s: cite the section's title instead", path)

			for _, citation := range byTitle.FindAllString(text, -1) {
				for _, title := range quotedTitle.FindAllStringSubmatch(citation, -1) {
					require.Contains(t, titles, title[1], "%s cites a title that %s lacks", path, document)
					checked++
				}
			}
		}
		require.NotZero(t, checked, "found no citation of %s", document)
	}
}

// readTitles returns the headings of a document, without their numbers.
func readTitles(t *testing.T, document string) (titles []string) {
	t.Helper()
	page, err := os.ReadFile(filepath.Join(root, document))
	require.NoError(t, err)

	for _, match := range heading.FindAllStringSubmatch(string(page), -1) {
		titles = append(titles, match[1])
	}
	return titles
}

// sourcesContaining returns the contents of the Go files that contain text, by path.
func sourcesContaining(t *testing.T, text string) map[string]string {
	t.Helper()
	sources := map[string]string{}
	for _, dir := range []string{"pkg", "monitor", "appnode", "client", "deploy"} {
		err := filepath.WalkDir(filepath.Join(root, dir), func(path string, _ fs.DirEntry, err error) error {
			if err != nil || filepath.Ext(path) != ".go" {
				return err
			}

			data, err := os.ReadFile(path)
			if source := string(data); strings.Contains(source, text) {
				sources[path] = source
			}
			return err
		})
		require.NoError(t, err)
	}
	return sources
}
