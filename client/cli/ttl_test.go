package cli

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

func TestTTL_IsSetKeptAndPrinted(t *testing.T) {
	f := newFakeMonitor(t)
	for _, step := range [][2]string{
		{"increment n", "1"},
		{"ttl n", "none"},
		{"touch n --ttl 7d", "1"},
		{"put n 20 --keep-ttl", `set "n" at revision 4, replicas: 2`},
		{"increment n --by -010 --ttl 60", "10"},
		{"increment new --ttl 59.5s", "1"},
	} {
		require.Equal(t, result{problem.ExitOK, step[1] + "\n", ""}, f.run(t, strings.Fields(step[0])...), step[0])
	}

	// The TTLs run in real time, and are rounded down.
	require.Regexp(t, `^(168h0m0s|167h59m\d+s)\n$`, f.run(t, "ttl", "n").stdout)
	require.Regexp(t, `^\{\n  "ttl": "(60|[1-5]\d)s"\n\}\n$`, f.run(t, "ttl", "new", "-o", "json").stdout)

	for _, line := range []string{"ttl gone", "touch gone --ttl 1", "put gone v --keep-ttl"} {
		require.Equal(t, f.run(t, "get", "gone"), f.run(t, strings.Fields(line)...), line)
	}
}

func TestKeys_RejectInvalidFlags(t *testing.T) {
	for line, want := range map[string]string{
		"put k v --ttl 0":                 "use a positive duration",
		"put k v --ttl 1 --keep-ttl":      "mutually exclusive",
		"touch k":                         "--ttl 30m",
		"increment k --by 1.5":            "64-bit integer",
		"list --delimiter=":               "is empty",
		"list --delimiter / --revision 2": "remove --revision",
	} {
		_, err := parseLine(line)
		require.ErrorContains(t, err, want, line)
	}
}
