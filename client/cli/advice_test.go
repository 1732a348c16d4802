package cli

import (
	"fmt"
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"github.com/stretchr/testify/require"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/testkit/markdown"
)

// This file checks the commands that the documentation and the messages of all programs suggest.

var (
	// These patterns capture the arguments after the program name, up to the first shell metacharacter. In a code
	// block, a command may follow a prompt, another command, a cron schedule or a directory.
	commandInBlock = regexp.MustCompile(`(?m)(?:^ *|[$|;&*] |\$\(|sudo |ssh \S+ |bin/|go run \./)(?:understudy|client) ` +
		`((?:'[^'\n]*'|[^ \n|;<>#)&])(?:'[^'\n]*'|"[^"\n]*"|[^|;<>#)&\n])*)`)
	commandInSentence = regexp.MustCompile("(?:[`(|] ?(?:sudo )?understudy|`client) ([^|>`)\n]+)")
	commandInMessage  = regexp.MustCompile("(?:^|[\\s(\"'`>]|bin/)understudy ((?:[a-z]|--?[a-z])[^,;:.|()<>\"`\n]*)")

	// oldSpelling matches the program's former name in advice, and subcommands and flags that no longer exist.
	oldSpelling = regexp.MustCompile(`\bclient (?:--?[a-z][\w-]*|help\b)|(?:^|[\s("'])--?(?:status|health|switchover|failover|` +
		`explain|adopt|adopt-all|moved|maintenance|drop-map|check-backup|add-monitor|remove-monitor|add-user|` +
		`remove-user|new-password|drop-old-password|new-secret|finish-upgrade|on-role|no-wait|primary-is-stopped)(?:$|[^\w-])`)
	originalForm = regexp.MustCompile(`^client -(?:update|kill-primary|get-state|h)$`)

	flagName = regexp.MustCompile(`^\[?(--?)([a-z][a-z_-]*)`)
)

// walkRepository calls fn with the name and content of each file accepted by wanted. Names are relative to the
// repository root.
func walkRepository(t *testing.T, wanted func(name string) bool, fn func(name, text string)) {
	t.Helper()
	repository := os.DirFS("../..")
	require.NoError(t, fs.WalkDir(repository, ".", func(name string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && name != "." && (entry.Name()[0] == '.' || entry.Name() == "testdata"):
			return fs.SkipDir
		case entry.IsDir() || !wanted(name):
			return nil
		}
		text, err := fs.ReadFile(repository, name)
		fn(name, string(text))
		return err
	}))
}

func newTestRoot() *cobra.Command {
	root := new(framework.Invocation).NewRoot(Commands(), "understudy", noEnv)
	root.InitDefaultCompletionCmd()
	framework.Walk(root, (*cobra.Command).InitDefaultHelpFlag)
	return root
}

// checkSpelling returns an error unless words start with a valid command and use only its flags, spelled as in the
// help. Other words are ignored, because they may be operands or the rest of a sentence.
func checkSpelling(root *cobra.Command, words []string) error {
	if end := slices.Index(words, "--"); end >= 0 {
		words = words[:end]
	}
	c, rest, _ := root.Find(words)
	if c.Name() == "help" {
		if topic, _, _ := root.Find(rest); topic == root && len(rest) > 0 && rest[0] != "COMMAND" {
			return fmt.Errorf("no help topic %q", rest[0])
		}
		return nil
	}
	if c.HasSubCommands() && len(rest) > 0 && !flagName.MatchString(rest[0]) && rest[0] != "COMMAND" {
		return fmt.Errorf("unknown command %q", rest[0])
	}
	for _, word := range rest {
		m := flagName.FindStringSubmatch(word)
		switch {
		case m == nil:
		case len(m[2]) == 1:
			if c.LocalFlags().ShorthandLookup(m[2]) == nil && c.InheritedFlags().ShorthandLookup(m[2]) == nil {
				return fmt.Errorf("unknown flag %s", word)
			}
		case c.Flag(strings.ReplaceAll(m[2], "_", "-")) == nil:
			return fmt.Errorf("unknown flag %s", word)
		case m[1] == "-" && c != root:
			return fmt.Errorf("%s needs two dashes", word)
		}
	}
	return nil
}

// deploy/test/e2e executes the guides. This test also covers the code blocks that cannot run there, and inline
// commands, which may omit operands and values.
func TestDocumentation_CommandsParse(t *testing.T) {
	root, checked := newTestRoot(), 0
	isCurrent := func(name string) bool {
		return filepath.Ext(name) == ".md" && name != "CHANGELOG.md"
	}
	walkRepository(t, isCurrent, func(name, text string) {
		check := func(part string, pattern *regexp.Regexp, isComplete bool) {
			for _, command := range pattern.FindAllStringSubmatch(strings.ReplaceAll(part, "\\\n", " "), -1) {
				checked++
				err := checkSpelling(root, splitWords(command[1]))
				if err == nil && isComplete {
					_, err = parseLine(command[1])
				}
				if err != nil {
					t.Errorf("%s: %s: %v", name, strings.TrimSpace(command[0]), err)
				}
			}
		}

		check(markdown.Prose(text), commandInSentence, false)
		for _, block := range markdown.Blocks(text) {
			if block.Language != "go" { // There, "client" is a variable.
				check(block.Text, commandInBlock, true)
			}
		}
	})
	require.Greater(t, checked, 100, "the patterns no longer find the commands")
}

// stringLiterals returns the string literals in a Go file. Concatenations are joined, with X standing in for non-literal
// operands.
func stringLiterals(t *testing.T, source string) (texts []string) {
	t.Helper()
	file, err := parser.ParseFile(token.NewFileSet(), "", source, parser.SkipObjectResolution)
	require.NoError(t, err)
	var visit func(ast.Node) bool
	var join func(ast.Node) string
	join = func(n ast.Node) string {
		if sum, ok := n.(*ast.BinaryExpr); ok && sum.Op == token.ADD {
			return join(sum.X) + join(sum.Y)
		}
		if literal, ok := n.(*ast.BasicLit); ok {
			text, _ := strconv.Unquote(literal.Value) // Numbers become empty.
			return text
		}
		ast.Inspect(n, visit)
		return "X"
	}
	visit = func(n ast.Node) bool {
		sum, isBinary := n.(*ast.BinaryExpr)
		if _, isLiteral := n.(*ast.BasicLit); isLiteral || (isBinary && sum.Op == token.ADD) {
			text := join(n)
			texts = append(texts, text)
			return false
		}
		return true
	}
	ast.Inspect(file, visit)
	return texts
}

// containsAdvice reports whether a file contains user-visible text: Go code, the web UI, alert rules, scripts and
// systemd units.
func containsAdvice(name string) bool {
	if strings.HasSuffix(name, "_test.go") || strings.HasPrefix(name, "deploy/test/") || strings.Contains(name, "/testkit/") {
		return false
	}
	return slices.Contains([]string{".go", ".js", ".html", ".yml", ".yaml", ".sh", ".service", ".timer"}, filepath.Ext(name)) ||
		(strings.HasPrefix(name, "deploy/package/") && filepath.Ext(name) != ".md")
}

// notCommands lists the prefixes of strings in which "understudy" is not a command.
var notCommands = []string{
	"understudy ca v1", // a key derivation label
	"understudy commands that",
	"understudy --prepare-settings", // main handles it for the units
}

func TestAdvisedCommands_Exist(t *testing.T) {
	root, checked := newTestRoot(), 0
	walkRepository(t, containsAdvice, func(name, content string) {
		texts := []string{content}
		if filepath.Ext(name) == ".go" {
			texts = stringLiterals(t, content)
		}
		for _, text := range texts {
			for _, old := range oldSpelling.FindAllString(text, -1) {
				if !originalForm.MatchString(old) {
					t.Errorf("%s: old spelling %q", name, old)
				}
			}
			for _, m := range commandInMessage.FindAllStringSubmatch(strings.ReplaceAll(text, " understudy ", ", understudy "), -1) {
				if slices.ContainsFunc(notCommands, func(s string) bool { return strings.HasPrefix("understudy "+m[1], s) }) {
					continue
				}
				checked++
				if err := checkSpelling(root, strings.Fields(strings.ReplaceAll(m[1], "'", " "))); err != nil {
					t.Errorf("%s: understudy %s: %v", name, m[1], err)
				}
			}
		}
	})
	require.Greater(t, checked, 100, "the pattern no longer finds the commands")
}

// A command's help often mentions a flag without the program's name, so [TestAdvisedCommands_Exist] does not see it.
func TestHelp_MentionsOnlyExistingFlags(t *testing.T) {
	root := newTestRoot()
	known := map[string]bool{}
	framework.Walk(root, func(c *cobra.Command) {
		c.LocalFlags().VisitAll(func(f *pflag.Flag) { known[f.Name] = true })
	})
	serverFlags := []string{"allow-kill", "peers"}

	mention := regexp.MustCompile(`--([a-z][a-z-]*[a-z])`)
	framework.Walk(root, func(c *cobra.Command) {
		for _, m := range mention.FindAllStringSubmatch(c.Short+c.Long+c.LocalFlags().FlagUsages(), -1) {
			if !known[m[1]] && !slices.Contains(serverFlags, m[1]) {
				t.Errorf("the help of %s mentions %s, which no command accepts", c.CommandPath(), m[0])
			}
		}
	})
}
