package style

import (
	"go/ast"
	"go/parser"
	"go/token"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
)

// publicPackages lists the directories of the packages that applications may import.
var publicPackages = []string{"pkg/kv", "pkg/problem", "pkg/understudy", "pkg/understudy/understudytest"}

// An application must be able to name every type that it passes or receives without importing another package.
func TestPublicSignatures_UseOnlyPublicPackages(t *testing.T) {
	build.DependOnSources(t)

	var uses []string
	for _, dir := range publicPackages {
		names, err := filepath.Glob(filepath.Join(root, dir, "*.go"))
		require.NoError(t, err)
		require.NotEmpty(t, names, dir)

		for _, name := range names {
			if !strings.HasSuffix(name, "_test.go") {
				uses = append(uses, unsupportedUses(t, name)...)
			}
		}
	}

	// These are the aliases that give the types a public name. Package protocol cannot import kv.
	require.ElementsMatch(t, []string{"kv.go: protocol.MapID", "kv.go: protocol.Seq", "kv.go: protocol.Epoch"}, uses)
}

// unsupportedUses returns each mention of an unsupported package in a file's exported declarations.
func unsupportedUses(t *testing.T, name string) (uses []string) {
	file, err := parser.ParseFile(token.NewFileSet(), name, nil, parser.SkipObjectResolution)
	require.NoError(t, err)

	unsupported := map[string]bool{}
	for _, spec := range file.Imports {
		dir, isOurs := strings.CutPrefix(strings.Trim(spec.Path.Value, `"`), "understudy.example/")
		localName := path.Base(dir)
		if spec.Name != nil {
			localName = spec.Name.Name
		}
		unsupported[localName] = isOurs && !slices.Contains(publicPackages, dir)
	}

	ast.FileExports(file)
	ast.Inspect(file, func(node ast.Node) bool {
		switch n := node.(type) {
		case *ast.BlockStmt:
			return false
		case *ast.FuncDecl:
			return n.Recv == nil || ast.IsExported(receiverType(n))
		case *ast.SelectorExpr:
			if pkg, ok := n.X.(*ast.Ident); ok && unsupported[pkg.Name] {
				uses = append(uses, filepath.Base(name)+": "+pkg.Name+"."+n.Sel.Name)
			}
		}
		return true
	})
	return uses
}
