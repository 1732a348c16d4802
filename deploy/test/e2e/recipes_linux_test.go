package e2e

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
)

// The Go recipes are tested in package understudy.
func TestRecipes_MatchTestedCode(t *testing.T) {
	t.Parallel()
	for _, name := range []string{"logIn", "followFlags", "nextInvoice", "allow", "lead"} {
		require.Contains(t, document(t, "pkg/understudy/recipes_test.go"), libraryGuideBlock(t, "func "+name))
	}
}

func TestRecipes_WorkWithCurl(t *testing.T) {
	requireProgram(t, "curl")
	f := startCluster(t, func(_ *fixture, o *cluster.Options) { o.Secure = false })
	adapt := strings.NewReplacer(
		"http://127.0.0.1:8080", f.MonitorURL(),
		"curl -m 3600", "! curl -s --noproxy '*' -m 3", // A watch ends only when curl times out.
		"curl", "curl -sS --noproxy '*'")

	for _, recipe := range []struct{ contains, output string }{
		{"?touch=30m", `^ada\{"ttl":"1[78]\d\ds"\}$`},
		{"kv/flags/", `"key":"flags/dark-mode","value":"on"`},
		{"kv/invoices", `^1$`},
		{"kv/invoices", `^1$`}, // a retry
		{"kv/rate/", `^1$`},
		{"kv/leader", `^HTTP/1.1 204`},
		{"kv/leader", `^HTTP/1.1 412`},
	} {
		script := adapt.Replace(libraryGuideBlock(t, recipe.contains))
		require.Regexp(t, recipe.output, runScript(t, t.TempDir(), script))
	}
}
