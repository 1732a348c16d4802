package main

import (
	"flag"
	"io"
	"regexp"
	"slices"
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

// helpFor returns what a command line prints, which must ask for help. It also checks the width, with the
// program's installed name.
func helpFor(t *testing.T, line string) string {
	t.Helper()
	got := run(t, "", strings.Fields(line)...)
	require.Equal(t, result{problem.ExitDone, got.out, ""}, got, line)
	for text := range strings.SplitSeq(strings.ReplaceAll(got.out, "client ", "understudy "), "\n") {
		require.LessOrEqual(t, utf8.RuneCountInString(text), 80, text)
	}
	return got.out
}

func TestTheHelpFitsAScreen(t *testing.T) {
	text := helpFor(t, "help")
	require.LessOrEqual(t, strings.Count(text, "\n"), 24)
	require.Contains(t, text, "client help all")
	require.Regexp(t, `^[^\n]+\n[^\n]+\n\n  -update -file .*\n  -kill-primary .*\n  -get-state `, text)
	for _, name := range commonActions {
		require.NotNil(t, actionNamed(name), name)
	}
	for _, line := range []string{"-help", "--help", "-h", "-monitor a:1 help", "help help"} {
		require.Equal(t, text, helpFor(t, line), line)
	}
}

// The completion of shells offers what "help all" has.
func TestHelpAllHasEveryFlag(t *testing.T) {
	text := helpFor(t, "help all")
	for _, act := range actions {
		require.Len(t, regexp.MustCompile(`(?m)^  -`+act.name+` `).FindAllString(text, -1), 1, act.name)
	}
	new(arguments).newFlagSet(func(string) string { return "" }).VisitAll(func(f *flag.Flag) {
		if actionNamed(f.Name) == nil {
			require.Regexp(t, `[ \[]-`+f.Name+`\s`, text)
		}
	})
}

var (
	explainedOption = regexp.MustCompile(`(?m)^  -(\S+)`)
	// exampleCommand leaves out the programs before a pipe, and a redirection.
	exampleCommand = regexp.MustCompile(`^  (?:.* \| )?client ([^>]+)`)
	shellWord      = regexp.MustCompile(`'([^']*)'|(\S+)`)
)

func TestEachActionHasItsHelp(t *testing.T) {
	for _, act := range actions {
		page := pageOf(act.name)
		require.NotEmpty(t, page.summary, "%s needs a page in help_pages.go", act.name)
		require.LessOrEqual(t, len(page.usage), 19, page.usage)

		var explained []string
		for _, match := range explainedOption.FindAllStringSubmatch(page.options, -1) {
			explained = append(explained, match[1])
		}
		// These two are in no row: -file chooses the action, and -login is an option of all, with another meaning.
		explained = slices.DeleteFunc(explained, func(name string) bool { return name == "file" || name == "login" })
		require.ElementsMatch(t, strings.Fields(act.options), explained, "the options of %s", act.name)

		for example := range strings.SplitSeq(strings.TrimPrefix(page.examples, "\n"), "\n") {
			command := exampleCommand.FindStringSubmatch(example)
			require.NotNil(t, command, "the example of %s: %q", act.name, example)
			var words []string
			for _, match := range shellWord.FindAllStringSubmatch(command[1], -1) {
				words = append(words, match[1]+match[2])
			}
			args, err := parseArgs(words, func(string) string { return "" }, io.Discard)
			require.NoError(t, err, example)
			require.Same(t, act, args.action, example)
		}

		for _, line := range []string{
			"help X", "help -X", "-help X", "--help --X", "X -help", "X --help", "-X -h", "X a -help", "-map m X -h",
		} {
			require.Equal(t, page.String(), helpFor(t, strings.Replace(line, "X", act.name, 1)), line)
		}
	}
	require.Equal(t, pageOf("get-state").String(), helpFor(t, "help get_state"))
}

func TestHelpCanBeAnOperandOrAValue(t *testing.T) {
	for line, want := range map[string]string{"get help": "help", "-get=-help": "-help", "list -prefix -h": ""} {
		args, err := parsed(line)
		require.NoError(t, err, line)
		require.Equal(t, want, args.operand)
	}
}

func TestMistakesLeadToTheHelp(t *testing.T) {
	for line, want := range map[string]string{
		"help bakup":      `there is no action "bakup": client help all lists them`,
		"list jobs/":      `unexpected argument "jobs/": write list [-prefix P], or see client help list`,
		"switchover app2": "write switchover [-to N]",
		"-update f":       "write update -file F",
		"put a=b help":    `unexpected argument "help"`,
	} {
		_, err := parsed(line)
		require.ErrorContains(t, err, want, line)
	}
}
