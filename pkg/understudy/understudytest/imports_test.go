package understudytest_test

import (
	"go/build"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// Test imports count too, because "go mod tidy" in a dependent module downloads them. The test reads the sources
// directly, so that changing them invalidates its cached result.
func TestImports_ExcludeEtcdAndGRPC(t *testing.T) {
	const module = "understudy.example/pkg/"
	seen := map[string]bool{}
	var visit func(path string)
	visit = func(path string) {
		seen[path] = true
		p, err := build.ImportDir(filepath.Join("..", "..", strings.TrimPrefix(path, module)), 0)
		require.NoError(t, err)
		for _, imports := range [][]string{p.Imports, p.TestImports, p.XTestImports} {
			for _, imported := range imports {
				require.NotRegexp(t, `^(go\.etcd\.io|google\.golang\.org)/`, imported, "in %s", path)
				if strings.HasPrefix(imported, module) && !seen[imported] {
					visit(imported)
				}
			}
		}
	}
	visit(module + "understudy/understudytest")
	require.Contains(t, seen, module+"understudy")
}
