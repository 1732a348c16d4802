package style

import (
	"go/parser"
	"go/token"
	"io/fs"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
)

// A reader who adds an import should find the layering rule in the package, before the linter reports it.
func TestPackageComments_StateAllowedImports(t *testing.T) {
	build.DependOnSources(t)
	comments := map[string]string{} // by directory
	for _, dir := range []string{"pkg", "monitor", "appnode", "client"} {
		err := filepath.WalkDir(filepath.Join(root, dir), func(path string, entry fs.DirEntry, err error) error {
			switch {
			case err != nil:
				return err
			case entry.Name() == "examples" || entry.Name() == "testdata":
				return fs.SkipDir
			case filepath.Ext(path) != ".go" || strings.HasSuffix(path, "_test.go"):
				return nil
			}

			file, err := parser.ParseFile(token.NewFileSet(), path, nil, parser.PackageClauseOnly|parser.ParseComments)
			if err == nil {
				comments[filepath.Dir(path)] += strings.ReplaceAll(file.Doc.Text(), "\n", " ")
			}
			return err
		})
		require.NoError(t, err)
	}

	require.NotEmpty(t, comments)
	for dir, comment := range comments {
		require.Contains(t, comment, "may import", "the package comment in %s", dir)
	}
}
