package cli

import (
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/stretchr/testify/require"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/sys/flags"
)

var updateReference = flag.Bool("update", false, "rewrite docs/reference/cli.md")

//nolint:lll // Markdown paragraphs are not wrapped.
const referenceIntroduction = `# CLI reference

<!-- Generated from client/cli/commands.go by: go test ./client/cli -run Reference -update -->

This page lists every command of ~understudy~. ~understudy help COMMAND~ and the man pages contain the same text, with examples. ~understudy completion SHELL~ prints the completion script for bash, zsh or fish.

## Conventions

When built from source, ~understudy~, ~understudy-monitor~ and ~understudy-node~ are named ~client~, ~monitor~ and ~appnode~.

Flags take one dash or two, and may precede or follow operands. Everything after ~--~ is an operand. An admin request that has not started within ~--timeout~ is never applied later.

Scripts should use ~-o json~, which every command either honors or rejects as a usage error, and the exit code:

| Exit code | Meaning |
|---|---|
| 0 | Success |
| 1 | Failure, such as a missing key |
| 2 | Usage error |
| 3 | The cluster is unavailable |
| 4 | The cluster rejected the request, for example for a missing map |
| 5 | A backup was saved, but pruning failed |

## Global flags

On a cluster machine, root needs no flags, because the addresses and the secret come from ~/etc/understudy~. That secret is not used with ~--user~, with ~--secret-file ''~, or for another cluster on loopback. Without those settings, the default monitor is ~127.0.0.1:8080~.

Other accounts and machines use a [login file](../security.md#login-files), which replaces the other connection flags. ~--login~ overrides their variables, and any other combination is an error. Without a login file or ~--ca-file~, a user trusts the system's root certificates.

For reads, writes, ~status~ and ~health~, ~--monitor~ also accepts a node's address, even while no monitor is running.
`

// reference renders the command tree as one Markdown page.
func reference() string {
	var page strings.Builder
	root := new(framework.Invocation).NewRoot(Commands(), "understudy", noEnv)
	framework.Walk(root, func(c *cobra.Command) { flags.HideBoolValues(c.LocalFlags()) })
	page.WriteString(strings.ReplaceAll(referenceIntroduction, "~", "`"))
	fmt.Fprintf(&page, "\n```text\n%s```\n", root.PersistentFlags().FlagUsages())
	describe := func(c *cobra.Command) {
		if c.HasSubCommands() {
			return
		}
		path, dash := strings.TrimPrefix(c.Parent().CommandPath()+" ", "understudy "), ""
		if c.Hidden {
			dash = "-"
		}
		text := strings.NewReplacer("\n\n", " ", "\n", " ", "*", `\*`).Replace(c.Long)
		fmt.Fprintf(&page, "\n### %s\n\n%s\n\n```text\nunderstudy %s\n%s```\n",
			dash+path+c.Name(), text, dash+path+c.Use, c.LocalFlags().FlagUsages())
	}
	for _, group := range append([]*cobra.Group{{Title: "Basic operations"}}, root.Groups()...) {
		fmt.Fprintf(&page, "\n## %s\n", group.Title)
		for _, c := range root.Commands() {
			if c.GroupID == group.ID && c.Name() != "help" {
				framework.Walk(c, describe)
			}
		}
	}
	return page.String()
}

func TestReference_IsCurrent(t *testing.T) {
	const name = "../../docs/reference/cli.md"
	if *updateReference {
		require.NoError(t, os.WriteFile(name, []byte(reference()), 0o600))
	}
	text, err := os.ReadFile(name)
	require.NoError(t, err)
	require.Equal(t, reference(), string(text), "run: go test ./client/cli -run Reference -update")
}
