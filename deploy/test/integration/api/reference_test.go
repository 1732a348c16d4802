//go:build full && !race

// This file uses the OpenAPI library, which is slow to compile. See openapi_test.go.

package api

import (
	"cmp"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/getkin/kin-openapi/openapi3"
	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/httpx"
)

// The endpoint and error tables in docs/http-api.md are generated from openapi.yaml and package problem.
func TestHTTPReference_IsCurrent(t *testing.T) {
	t.Parallel()
	// The test cache only tracks files whose paths start with the module directory.
	dir, err := os.Getwd()
	require.NoError(t, err)
	name := dir + "/../../../../docs/http-api.md"
	current, err := os.ReadFile(name)
	require.NoError(t, err)

	page := replaceGenerated(t, string(current), "endpoints", endpointTable(loadOpenAPI(t)))
	page = replaceGenerated(t, page, "errors", errorTable())
	if *framework.UpdateReference {
		require.NoError(t, os.WriteFile(name, []byte(page), 0o644))
		return
	}
	require.Equal(t, page, string(current),
		"the tables are stale: run go test ./deploy/test/integration/api -run HTTPReference -update")
}

// replaceGenerated returns page with table between the markers of the named section.
func replaceGenerated(t *testing.T, page, section, table string) string {
	t.Helper()
	begin, end := "<!-- begin generated "+section+" -->\n", "<!-- end generated "+section+" -->\n"
	before, rest, _ := strings.Cut(page, begin)
	_, after, found := strings.Cut(rest, end)
	require.True(t, found, "missing markers for section %q", section)
	return before + begin + "\n" + table + "\n" + end + after
}

// endpointTable lists the operations by tag. It omits the tag "keys", which repeats "short" for named maps.
func endpointTable(doc *openapi3.T) string {
	var table strings.Builder
	table.WriteString("| Request | Query parameters | Description |\n|---|---|---|\n")
	paths := doc.Paths.Map()
	for _, tag := range doc.Tags {
		for _, path := range slices.Sorted(maps.Keys(paths)) {
			for _, method := range []string{"GET", "PUT", "POST", "PATCH", "DELETE"} {
				op := paths[path].GetOperation(method)
				if op != nil && tag.Name != "keys" && slices.Contains(op.Tags, tag.Name) {
					fmt.Fprintf(&table, "| `%s %s` | %s | %s |\n", method, path, queryParameters(op), op.Summary)
				}
			}
		}
	}
	return table.String()
}

func queryParameters(op *openapi3.Operation) string {
	var names []string
	for _, p := range op.Parameters {
		if p.Value.In == openapi3.ParameterInQuery {
			names = append(names, "`"+p.Value.Name+"`")
		}
	}
	return strings.Join(names, ", ")
}

// errorTable lists all error codes, ordered by HTTP status.
func errorTable() string {
	var table strings.Builder
	table.WriteString("| Status | Code | Meaning | Retryable |\n|---|---|---|---|\n")
	byStatus := func(a, b problem.Code) int { return cmp.Or(httpx.Status(a)-httpx.Status(b), cmp.Compare(a, b)) }
	for _, code := range slices.SortedFunc(maps.Keys(problem.Codes()), byStatus) {
		retryable := "no"
		if code.Meaning().Retryable {
			retryable = "yes"
		}
		fmt.Fprintf(&table, "| %d | `%s` | %s | %s |\n", httpx.Status(code), code, code.Meaning().Title, retryable)
	}
	return table.String()
}
