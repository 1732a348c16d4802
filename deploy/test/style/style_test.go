package style

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
)

const root = "../../.."

func TestStyle_AllSourcesConform(t *testing.T) {
	build.DependOnSources(t)
	var findings []string
	for _, dir := range []string{"pkg", "monitor", "appnode", "client", "deploy"} {
		err := filepath.WalkDir(filepath.Join(root, dir), func(path string, _ fs.DirEntry, err error) error {
			if err == nil && filepath.Ext(path) == ".go" {
				findings = append(findings, check(t, path, nil)...)
			}
			return err
		})
		require.NoError(t, err)
	}
	require.Zero(t, len(findings), "%s", strings.Join(findings, "\n")) //nolint:testifylint // Empty would print one line
}

func TestStyle_RulesDetectViolations(t *testing.T) {
	for source, want := range map[string]string{
		"func (g *Registry) f() {}":                        "receiver g",
		"func (r *Registry) f() {}":                        "",
		"func (c *peerConn) f() {}":                        "",
		"func (pc peerConn[T]) f() {}":                     "",
		"func f() { if q.n = 1; q.n > 0 {} }":              "statement of its own",
		"func f() { if n++; n > 0 {} }":                    "statement of its own",
		"func f() { switch q.n = 1; {} }":                  "statement of its own",
		"func f() { if n, err = g(); err != nil {} }":      "",
		"func f() { if n := g(); n > 0 {} }":               "",
		"var x = a && b || c":                              "parentheses",
		"var x = (a && b) || c":                            "",
		"func f() { if no := g(); no != nil { return } } ": "called err",
	} {
		findings := strings.Join(check(t, "example.go", "package p\n"+source), "\n")
		if want == "" {
			require.Empty(t, findings, source)
		} else {
			require.Contains(t, findings, want, source)
		}
	}
}

// check returns the findings for one file. If source is nil, it reads the file.
func check(t *testing.T, path string, source any) (findings []string) {
	positions := token.NewFileSet()
	file, err := parser.ParseFile(positions, path, source, parser.SkipObjectResolution|parser.ParseComments)
	require.NoError(t, err)
	if ast.IsGenerated(file) {
		return nil
	}
	ast.Inspect(file, func(node ast.Node) bool {
		if finding := findingAt(node); finding != "" {
			location := strings.TrimPrefix(positions.Position(node.Pos()).String(), root+"/")
			findings = append(findings, location+": "+finding)
		}
		return true
	})
	return findings
}

func findingAt(node ast.Node) string {
	switch n := node.(type) {
	case *ast.FuncDecl:
		return checkReceiver(n)
	case *ast.IfStmt:
		return checkInit(n.Init)
	case *ast.SwitchStmt:
		return checkInit(n.Init)
	case *ast.BinaryExpr:
		if n.Op == token.LOR && (isAnd(n.X) || isAnd(n.Y)) {
			return "put parentheses where && meets ||"
		}
	case *ast.AssignStmt:
		if slices.ContainsFunc(n.Lhs, func(e ast.Expr) bool { return isNamed(e, "no") }) {
			return "an error is called err"
		}
	}
	return ""
}

var word = regexp.MustCompile(`^[a-z]+|[A-Z][a-z]+|[A-Z]`)

// checkReceiver accepts a receiver named after the initial of any word in the type's name, or after all initials.
func checkReceiver(f *ast.FuncDecl) string {
	if f.Recv == nil || len(f.Recv.List[0].Names) == 0 {
		return ""
	}
	name, typeName := f.Recv.List[0].Names[0].Name, receiverType(f)
	var initials strings.Builder
	for _, w := range word.FindAllString(typeName, -1) {
		initials.WriteString(strings.ToLower(w[:1]))
	}
	if name == initials.String() || (len(name) == 1 && strings.Contains(initials.String(), name)) {
		return ""
	}
	return fmt.Sprintf("receiver %s is not an initial of %s", name, typeName)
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

// checkInit accepts an if or switch init statement only if it is a declaration or assigns to err.
func checkInit(init ast.Stmt) string {
	if init == nil {
		return ""
	}
	if a, ok := init.(*ast.AssignStmt); ok && (a.Tok == token.DEFINE || isNamed(a.Lhs[len(a.Lhs)-1], "err")) {
		return ""
	}
	return "give the assignment a statement of its own"
}

func isAnd(e ast.Expr) bool {
	b, ok := e.(*ast.BinaryExpr)
	return ok && b.Op == token.LAND
}

func isNamed(e ast.Expr, name string) bool {
	id, ok := e.(*ast.Ident)
	return ok && id.Name == name
}
