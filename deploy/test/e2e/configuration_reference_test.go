package e2e

import (
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/flaghelp"
	"understudy.example/pkg/protocol"
)

const configurationPage = "docs/reference/configuration.md"

var updateReference = flag.Bool("update", false, "rewrite the generated parts of "+configurationPage)

var (
	// codeInUsage matches the flags, variables and URLs in a usage text.
	codeInUsage = regexp.MustCompile(`--[a-z][a-z-]*|\b[A-Z]+_[A-Z_]+\b|\bNAME=\S*[^\s;]|IP\[@interface\]`)
	// generatedText matches a generated part of a page, capturing the markers around it.
	generatedText = regexp.MustCompile(`(?s)(<!-- Generated [^\n]*\n).*?(<!-- End of generated text -->)`)
)

// settingRanges describes the values that [protocol.Settings.Validate] accepts.
var settingRanges = map[string]string{
	"replication-factor": "1 to 9",
	"min-replicas":       "1 to `replication-factor`",
	"request-timeout":    "100 ms to 5 min",
	"replace-after":      "1 s to 365 days, and at least twice `heartbeat-expiry`",
	"reads":              "`primary`, `spread`",
	"topology":           "`star`, `chain`",
	"heartbeat-interval": "10 ms to half of `heartbeat-expiry`",
	"heartbeat-expiry":   "Up to 1 h",
	"retries":            "1 to 100",
	"retry-interval":     "5 ms to ten times `heartbeat-expiry`",
	"offers-disabled":    "`true`, `false`",
	"paused":             "`true`, `false`",
}

// TestDocs_ConfigurationReferenceIsCurrent compares the page with the daemons' help output and the cluster settings.
func TestDocs_ConfigurationReferenceIsCurrent(t *testing.T) {
	page, parts := document(t, configurationPage), []string{flagTables(t), settingTable(t)}
	require.Len(t, generatedText.FindAllString(page, -1), len(parts))
	want := generatedText.ReplaceAllStringFunc(page, func(old string) string {
		markers, part := generatedText.FindStringSubmatch(old), parts[0]
		parts = parts[1:]
		return markers[1] + part + "\n" + markers[2]
	})
	if *updateReference {
		require.NoError(t, os.WriteFile(filepath.Join(root, configurationPage), []byte(want), 0o600))
		return
	}
	require.Equal(t, want, page, "run: go test ./deploy/test/e2e -run Reference -update")
}

// flagTables renders the flags that both daemons share, followed by each daemon's own.
func flagTables(t *testing.T) string {
	monitor, node := flagRows(t, binaries.Monitor), flagRows(t, binaries.Appnode)
	anyKind := strings.NewReplacer("this monitor", "this process", "this node", "this process").Replace
	var common []string
	for _, row := range monitor {
		if slices.ContainsFunc(node, func(other string) bool { return anyKind(other) == anyKind(row) }) {
			common = append(common, anyKind(row))
		}
	}
	isCommon := func(row string) bool { return slices.Contains(common, anyKind(row)) }
	table := func(title string, rows []string) string {
		return "\n### " + title + "\n\n| Flag | Default | Description |\n|---|---|---|\n" + strings.Join(rows, "")
	}
	return table("Common flags", common) +
		table("Monitor flags", slices.DeleteFunc(monitor, isCommon)) +
		table("Node flags", slices.DeleteFunc(node, isCommon))
}

// flagRows returns a table row for each of the program's flags, except those for cluster settings.
func flagRows(t *testing.T, program string) (rows []string) {
	help, err := exec.CommandContext(t.Context(), program, "--help").CombinedOutput()
	require.NoError(t, err)
	flags := flaghelp.Parse(string(help))
	require.Len(t, flags, strings.Count(string(help), "\n      --"), "every flag must be parsed")
	for _, f := range flags {
		name, usage, value := f.Name, f.Usage, f.Default
		if settingRanges[name] != "" {
			continue
		}
		if value != "" {
			value = "`" + value + "` "
		}
		rows = append(rows, fmt.Sprintf("| `--%s` | %s| %s |\n", name, value, usageCell(usage)))
	}
	return rows
}

func settingTable(t *testing.T) string {
	var table strings.Builder
	table.WriteString("\n| Setting | Default | Range | Description |\n|---|---|---|---|\n")
	for _, s := range protocol.DefaultSettings().List() {
		require.Contains(t, settingRanges, s.Name)
		fmt.Fprintf(&table, "| `%s` | `%s` | %s | %s |\n", s.Name, s.Value, settingRanges[s.Name], usageCell(s.Description))
	}
	return table.String()
}

// usageCell formats a usage text as a table cell.
func usageCell(usage string) string {
	return codeInUsage.ReplaceAllString(strings.ToUpper(usage[:1])+usage[1:], "`$0`")
}
