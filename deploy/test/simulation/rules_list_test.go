package simulation

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/monitor/failover"
)

// The rule table in PROTOCOL.md is generated. Set UPDATE_RULES=1 to regenerate it.
func TestRules_AreListedInDesignDoc(t *testing.T) {
	const path = "../../../PROTOCOL.md"
	text, err := os.ReadFile(path)
	require.NoError(t, err)
	// Match the full header, because other tables precede this one.
	const begin = "| rule | when | then |\n|---|---|---|\n"
	prefix, rest, ok := strings.Cut(string(text), begin)
	require.True(t, ok)
	_, tail, ok := strings.Cut(rest, "<!-- end of rules -->")
	require.True(t, ok)

	var table strings.Builder
	for _, r := range failover.Rules() {
		fmt.Fprintf(&table, "| `%s` | %s | %s |\n", r.Name, r.When, r.Do)
	}
	want := prefix + begin + table.String() + "<!-- end of rules -->" + tail
	if os.Getenv("UPDATE_RULES") != "" {
		require.NoError(t, os.WriteFile(path, []byte(want), 0o644))
		return
	}
	require.Equal(t, want, string(text), "run make generate")
}
