package style

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
	"understudy.example/pkg/testkit/testsize"
)

const root = "../../.."

// docLink matches a doc link, capturing its target.
var docLink = regexp.MustCompile(`[ (]\[\*?([A-Za-z]\w*(?:\.\w+){0,2})\]\B`)

// The test does not resolve imports, so packages with the same name count as one, and other modules are not checked.
func TestDocLinks_Resolve(t *testing.T) {
	testsize.FullOnly(t)
	build.DependOnSources(t)

	positions := token.NewFileSet()
	declared := symbols{}
	var files []*ast.File
	for _, dir := range []string{"pkg", "monitor", "appnode", "client", "deploy"} {
		err := filepath.WalkDir(filepath.Join(root, dir), func(path string, _ fs.DirEntry, err error) error {
			if err != nil || filepath.Ext(path) != ".go" {
				return err
			}
			file, err := parser.ParseFile(positions, path, nil, parser.SkipObjectResolution|parser.ParseComments)
			if err == nil {
				declared.add(file)
				files = append(files, file)
			}
			return err
		})
		require.NoError(t, err)
	}

	for _, file := range files {
		for _, comment := range file.Comments {
			for _, link := range docLink.FindAllStringSubmatch(" "+strings.ReplaceAll(comment.Text(), "\n", " "), -1) {
				if declared.isDead(packageName(file), link[1]) {
					t.Errorf("%s: dead link to %s", positions.Position(comment.Pos()), link[1])
				}
			}
		}
	}
}

func packageName(file *ast.File) string { return strings.TrimSuffix(file.Name.Name, "_test") }

// symbols is a set of names such as "kv", "kv.Txn" and "kv.Txn.Check".
type symbols map[string]bool

// add records the package of file and its top-level declarations, with their fields and methods.
func (s symbols) add(file *ast.File) {
	pkg := packageName(file)
	s[pkg] = true

	scope := pkg // the type that owns the fields being visited
	ast.Inspect(file, func(node ast.Node) bool {
		switch n := node.(type) {
		case *ast.FuncDecl:
			if n.Recv == nil {
				s.addNames(pkg, n.Name)
			} else {
				s.addNames(pkg+"."+receiverType(n), n.Name)
			}
			return false
		case *ast.ValueSpec:
			s.addNames(pkg, n.Names...)
			return false
		case *ast.TypeSpec:
			s.addNames(pkg, n.Name)
			scope = pkg + "." + n.Name.Name
		case *ast.Field:
			s.addNames(scope, n.Names...)
			return false
		}
		return true
	})
}

func (s symbols) addNames(scope string, names ...*ast.Ident) {
	for _, name := range names {
		s[scope+"."+name.Name] = true
	}
}

// isDead reports whether a link in package pkg refers to something in this repository that does not exist.
func (s symbols) isDead(pkg, target string) bool {
	if s[target] || s[pkg+"."+target] || target == strings.ToUpper(target) { // the last is a placeholder
		return false
	}

	// An unknown word in lower case may be a package of another module.
	first, _, _ := strings.Cut(target, ".")
	return s[first] || s[pkg+"."+first] || first != strings.ToLower(first)
}

// receiverType returns the name of the type to which a method belongs.
func receiverType(f *ast.FuncDecl) (typeName string) {
	ast.Inspect(f.Recv.List[0].Type, func(node ast.Node) bool {
		if id, ok := node.(*ast.Ident); ok && typeName == "" {
			typeName = id.Name
		}
		return true
	})
	return typeName
}
