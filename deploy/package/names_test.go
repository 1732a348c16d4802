package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
	"understudy.example/pkg/testkit/testsize"
)

func TestInstalledNames(t *testing.T) {
	for _, c := range []struct {
		inClient     bool
		source, want string // Without want, the source stays.
	}{
		{false, `"see client -status, or\nclient -%s"`, `"see understudy -status, or\nunderstudy -%s"`},
		{false, `"the one that client -ca prints"`, `"the one that understudy -ca prints"`},
		{false, "\"see client \" + // why\n\"-status\"", "\"see understudy \" + // why\n\"-status\""},
		{false, `"run client -" + action`, `"run understudy -" + action`},
		{false, `"monitor -peers, appnode -follower"`, `"understudy-monitor -peers, understudy-node -follower"`},
		{false, `const programName = "appnode"`, `const programName = "understudy-node"`},
		{true, `f("client:", "client: "+text)`, `f("understudy:", "understudy: "+text)`},
		{true, "`client sends\n  client put K V`", "`understudy sends\n  understudy put K V`"},
		{false, `"client went away" // client -status`, ""},
		{false, `"give the monitor -peers; -monitor -status; understudy-monitor -name"`, ""},
		{true, `f("client", "monitor is down", "example/client -x", "client.env", "held by a " + "client of etcd")`, ""},
		{true, "struct{ A int `json:\"client\"` }", ""},
	} {
		if c.want == "" {
			c.want = c.source
		}
		require.Equal(t, c.want, string(sourceFile{"a.go", []byte(c.source), c.inClient}.installed()))
	}
}

var (
	// command matches what only works with the source.
	command = regexp.MustCompile(`\bgo\s+run\b|\bbin/(client|monitor|appnode)\b|(^|[^\w/.-])(client|appnode)\s+-`)
	// word matches the names that are left. "monitor" is nearly always a noun.
	word = regexp.MustCompile(`(^|[^\w/."-])(client|appnode)($|[^\w/."-]|\.(\s|$))`)
	// noun matches the ordinary uses of "client". Add one here if the test takes it for the program.
	noun = regexp.MustCompile(`(?i)\b(a|another|any|each|every|its|no|one|the|this|your|etcd|Go|HTTP)\s+client\b` +
		`|\bclient (went away|requests)`)
)

// slipped returns the first part of text that names a program as the source does, or "".
func slipped(text string) string {
	for line := range strings.Lines(text) {
		if command.MatchString(line) {
			return line
		}
	}
	for line := range strings.Lines(noun.ReplaceAllString(text, "")) {
		if word.MatchString(line) {
			return line
		}
	}
	return ""
}

func TestSlipped(t *testing.T) {
	for _, text := range []string{
		"see client status", "its command client manages", "use client.", "the client -status", "appnode: no disk",
		"go run ./client", "bin/monitor -name",
	} {
		require.NotEmpty(t, slipped(text), text)
	}
	require.Empty(t, slipped("a client of etcd reads client.env: see understudy -status"))
}

func TestNoMessageKeepsANameOfTheSource(t *testing.T) {
	testsize.FullOnly(t)
	build.DependOnSources(t)
	files, err := options{root: "../.."}.sourceFiles(t.Context(), runtime.GOARCH)
	require.NoError(t, err)
	require.Greater(t, len(files), 100)
	var found []string
	for _, f := range files {
		f.content = f.installed()
		phrases := []phrase{{text: string(f.content)}}
		if filepath.Ext(f.path) == ".go" {
			phrases = f.literals()
		}
		for _, p := range phrases {
			text := p.before + p.text + p.after
			isLabel := (text == "client" || text == "appnode") && !f.inClient && filepath.Base(f.path) != "main.go"
			if line := slipped(text); line != "" && !isLabel {
				found = append(found, f.path+": "+line)
			}
		}
	}
	require.Empty(t, found, "write a command as client -flag, a noun with its article, or use programName: see names.go")
}

func TestTheAlertsUseTheInstalledNames(t *testing.T) {
	files, err := filepath.Glob("../observability/*")
	require.NoError(t, err)
	require.NotEmpty(t, files)
	for _, file := range files {
		text, err := os.ReadFile(file)
		require.NoError(t, err)
		require.Empty(t, command.FindAllString(string(text), -1), file)
	}
}

// names checks that the changed texts have reached the programs.
func (u unpacked) names(t *testing.T) {
	for name := range programs {
		file := filepath.Join(u.dir, "usr/bin", name)
		help := run(t, "", file, "-help")
		require.Regexp(t, `^(.* )?`+name+`[ :]`, help)
		require.Empty(t, slipped(help))
		text, _ := exec.CommandContext(t.Context(), file, "-wrong").CombinedOutput()
		require.Regexp(t, "^"+name+": ", string(text))
		program := u.read(t, "usr/bin/"+name)
		for _, advice := range []string{"client -status", "go run ./"} { // The first is also in the page.
			require.Zero(t, strings.Count(program, advice), "%s has %q", name, advice)
		}
	}
	for _, kind := range []string{"monitor", "node"} {
		require.Empty(t, slipped(u.read(t, "usr/share/understudy/"+kind+".env")))
	}
}
