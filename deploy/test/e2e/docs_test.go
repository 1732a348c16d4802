package e2e

import (
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
)

var (
	link         = regexp.MustCompile(`\]\(([^)#\s]*)#?([^)\s]*)\)`)
	imagePattern = regexp.MustCompile(` src(?:set)?="([^"#]+)#?([^"]*)"`)
	unlinked     = regexp.MustCompile(`[^\p{L}\p{N} _-]`) // characters omitted from anchors
)

// pagePath matches the path of a page from the repository's root. A bare DESIGN.md or README.md is that of its package.
const pagePath = `\b(?P<page>(?:docs|pkg|client|appnode|monitor|deploy)/[\w/-]+\.md|PROTOCOL\.md)`

// referencePatterns match references to a page, and optionally a heading, in messages and comments.
var referencePatterns = []*regexp.Regexp{
	regexp.MustCompile(pagePath + `#?(?P<heading>[\w-]*)`),
	regexp.MustCompile(`[Ss]ee (?P<heading>[A-Z][\w ,'-]*) in (?:/usr/share/understudy/)?` + pagePath),
	regexp.MustCompile(`"(?P<heading>[A-Z][\w ,'-]*)" in ` + pagePath),
	regexp.MustCompile(pagePath + `, "?(?P<heading>[A-Z][\w ,'-]*)[")]`),
}

// guidesBesideCode are the pages for users that are not in docs.
var guidesBesideCode = []string{
	"README.md", "client/README.md", "deploy/helm/README.md", "pkg/api/etcdapi/README.md", "pkg/understudy/README.md",
	"pkg/understudy/examples/README.md", "deploy/container/README.md",
}

// guides returns the paths of all pages for users, except the references.
func guides(t *testing.T) []string {
	t.Helper()
	pages, err := fs.Glob(os.DirFS(root), "docs/*.md")
	require.NoError(t, err)
	return append(pages, guidesBesideCode...)
}

var sectionNumber = regexp.MustCompile(`(?m)^(#+ )\d+\. `)

// TestDocs_LinksResolve checks every relative link and image in the Markdown files.
func TestDocs_LinksResolve(t *testing.T) {
	pages := repositoryFiles(t, ".md")
	for page, text := range pages {
		for _, to := range append(link.FindAllStringSubmatch(text, -1), imagePattern.FindAllStringSubmatch(text, -1)...) {
			if strings.Contains(to[1], "://") {
				continue
			}
			target := page
			if to[1] != "" {
				target = filepath.Join(filepath.Dir(page), to[1])
			}
			_, err := os.Stat(target)
			require.NoError(t, err, "%s links to %s", page, to[0])
			require.True(t, hasHeading(pages[target], to[2]), "%s links to %s, which has no such heading", page, to[0])
		}
	}
}

// TestDocs_SourceReferencesResolve checks the pages and headings cited in messages and comments.
func TestDocs_SourceReferencesResolve(t *testing.T) {
	pages := repositoryFiles(t, ".md")
	for file, text := range repositoryFiles(t, ".go", ".js", ".html", ".yaml", ".yml", ".json", ".tpl", ".txt", ".sh",
		".service", ".socket", ".timer", ".conf", ".env", "") {
		for line := range strings.Lines(text) {
			if !strings.Contains(line, ".md") {
				continue // The patterns are too slow to run on every line.
			}
			for _, form := range referencePatterns {
				for _, found := range form.FindAllStringSubmatch(line, -1) {
					page, exists := pages[filepath.Join(root, found[form.SubexpIndex("page")])]
					require.True(t, exists, "%s names %s, which is no page", file, found[0])
					if !strings.Contains(found[0], "#") { // Prose cites a heading without its number.
						page = sectionNumber.ReplaceAllString(page, "$1")
					}
					require.True(t, hasHeading(page, headingAnchor(found[form.SubexpIndex("heading")])),
						"%s names %s, which has no such heading", file, found[0])
				}
			}
		}
	}
}

// TestDocs_IndexIsComplete checks that docs/README.md lists every page, and that each common task is covered by a
// single page.
func TestDocs_IndexIsComplete(t *testing.T) {
	pages := repositoryFiles(t, ".md")
	docs := filepath.Join(root, "docs")
	index := pages[filepath.Join(docs, "README.md")]
	for page := range pages {
		if name := filepath.Base(page); filepath.Dir(page) == docs && name != "README.md" {
			require.Contains(t, index, "]("+name, "the index lacks a page")
		}
	}
	for task, command := range map[string]string{
		"a lost machine":   "understudy join --replace",
		"a lost monitor":   "understudy init --replace",
		"Restore a backup": "understudy backup restore ",
		"Upgrade":          "understudy cluster finish-upgrade",
		"a new password":   "understudy user rotate ",
		"REDIS_URL":        "understudy proxy --rotate ",
		"a cron job":       "0 3 * * * understudy lock ",
	} {
		row := regexp.MustCompile(`(?m)^\| [^|]*` + task + `[^|]*\| \[.*?` + link.String()).FindStringSubmatch(index)
		require.NotNil(t, row, "the index has no row for %s", task)
		require.Regexp(t, `(?m)^ *`+regexp.QuoteMeta(command), pages[filepath.Join(docs, row[1])], task)
	}
}

// repositoryFiles returns the contents of all files with the given extensions, keyed by path.
func repositoryFiles(t *testing.T, extensions ...string) map[string]string {
	t.Helper()
	build.DependOnSources(t)
	texts := map[string]string{}
	err := filepath.WalkDir(root, func(path string, d fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case d.IsDir() && path != root && strings.HasPrefix(d.Name(), "."):
			return filepath.SkipDir
		case d.IsDir() && slices.Contains([]string{"bin", "dist"}, d.Name()): // build output
			return filepath.SkipDir
		case !d.Type().IsRegular() || !slices.Contains(extensions, filepath.Ext(path)):
			return nil
		}
		text, err := os.ReadFile(path)
		texts[path] = string(text)
		return err
	})
	require.NoError(t, err)
	return texts
}

func headingAnchor(title string) string {
	return strings.ReplaceAll(unlinked.ReplaceAllString(strings.ToLower(title), ""), " ", "-")
}

// hasHeading reports whether page contains the heading for anchor. An empty anchor refers to the page itself.
func hasHeading(page, anchor string) bool {
	for line := range strings.Lines(page) {
		if strings.HasPrefix(line, "#") && headingAnchor(strings.TrimSpace(strings.TrimLeft(line, "#"))) == anchor {
			return true
		}
	}
	return anchor == ""
}

// A request without a timeout hangs for many minutes if the server's machine loses power, and a write that curl retries
// without an idempotency key can be applied twice.
func TestCurlRecipes_AreBoundedAndSafeToRetry(t *testing.T) {
	build.DependOnSources(t)
	recipe := regexp.MustCompile(`\bcurl [^\x60\n]*https?://.*`)
	timeout, write := regexp.MustCompile(` (-m|--max-time) [1-9]`), regexp.MustCompile(` -[XdT] `)
	found := 0
	for _, file := range guides(t) {
		text, err := os.ReadFile(filepath.Join(root, file))
		require.NoError(t, err)
		for _, command := range recipe.FindAllString(string(text), -1) {
			found++
			require.Regexp(t, timeout, command, file)
			if write.MatchString(command) && strings.Contains(command, "--retry") {
				require.Contains(t, command, "Idempotency-Key", file)
			}
		}
	}
	require.NotZero(t, found)
}
