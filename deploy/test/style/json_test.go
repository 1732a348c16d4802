package style

import (
	"cmp"
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"os"
	"path"
	"reflect"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
)

// frozenFormats lists the files whose JSON names must never change: backups and join tokens.
var frozenFormats = []string{"client/operations/backup/format.go", "client/operations/backup/metadata.go", "client/operations/setup/token.go"}

func TestJSONNames_MatchFieldNames(t *testing.T) {
	build.DependOnSources(t)
	var findings []string
	for _, dir := range []string{"pkg", "monitor", "appnode", "client"} {
		err := fs.WalkDir(os.DirFS(root), dir, func(name string, _ fs.DirEntry, err error) error {
			if path.Ext(name) == ".go" && !strings.HasSuffix(name, "_test.go") && !slices.Contains(frozenFormats, name) {
				findings = append(findings, checkJSONNames(t, path.Join(root, name), nil)...)
			}
			return err
		})
		require.NoError(t, err)
	}
	require.Empty(t, findings)
}

func TestJSONNames_DetectsViolations(t *testing.T) {
	for field, want := range map[string]int{
		"SecretIDs []string `json:\"secret_ids,omitempty\"`": 0,
		"TLSAgeMS int `json:\"tls_age_ms\"`":                 0,
		"Running bool `json:\"there\"`":                      1,
		"Age time.Duration `json:\"age\"`":                   1,
	} {
		require.Len(t, checkJSONNames(t, "example.go", "package p\ntype T struct{"+field+"}"), want, field)
	}
}

func checkJSONNames(t *testing.T, filename string, source any) (findings []string) {
	file, err := parser.ParseFile(token.NewFileSet(), filename, source, parser.SkipObjectResolution)
	require.NoError(t, err)

	for node := range ast.Preorder(file) {
		field, ok := node.(*ast.Field)
		if !ok || field.Tag == nil || len(field.Names) == 0 {
			continue
		}

		tag := reflect.StructTag(strings.Trim(field.Tag.Value, "`"))
		name, _, _ := strings.Cut(cmp.Or(tag.Get("json"), tag.Get("yaml")), ",")
		switch want := snakeCase(field.Names[0].Name); {
		case name == "-":
		case name != want:
			findings = append(findings, filename+": the JSON name "+name+" must be "+want)
		case types.ExprString(field.Type) == "time.Duration" && !strings.HasSuffix(name, "_ns"):
			findings = append(findings, filename+": the numeric duration "+name+" must end in its unit")
		}
	}
	return findings
}

var (
	afterInitialism = regexp.MustCompile(`([A-Z])([A-Z][a-z]{2})`) // two letters, because "IDs" is one word
	afterWord       = regexp.MustCompile(`([a-z0-9])([A-Z])`)
)

func snakeCase(name string) string {
	name = strings.ReplaceAll(name, "ETag", "Etag")
	name = afterInitialism.ReplaceAllString(name, "${1}_$2")
	return strings.ToLower(afterWord.ReplaceAllString(name, "${1}_$2"))
}
