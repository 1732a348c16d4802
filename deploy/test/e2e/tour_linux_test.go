package e2e

import (
	"bufio"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
	"understudy.example/pkg/testkit/markdown"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// root is the repository's root directory.
const root = "../../.."

// The tour starts in README.md, and continues in docs/concepts.md and pkg/understudy/README.md. It has these kinds of
// code block:
//   - console: commands, each prefixed with "$ ", and their output;
//   - text: an excerpt of the launcher's output after the most recent kill outside the optional step;
//   - go: a file, named on the preceding line;
//   - sh: commands for the user's own hosts.
var (
	fileName = regexp.MustCompile("Save this as `([^`]+)`:\n$")
)

// TestTour_MatchesOutput runs the tour's commands and compares their output; see [outputPattern] for what may differ.
// After the initial setup it runs the commands back to back, as if pasted, so the text must contain every wait.
func TestTour_MatchesOutput(t *testing.T) {
	identity := strings.NewReplacer()
	tour(t, "", identity, func(*terminalWindow, shell) *strings.Replacer { return identity })
}

func TestTour_MatchesOutputWithEncryption(t *testing.T) {
	testsize.FullOnly(t)
	start := strings.NewReplacer("browser: http:", `browser, logging in as a user created with "understudy user add": https:`)
	tour(t, " -secure", start, func(first *terminalWindow, user shell) *strings.Replacer {
		secret := first.awaitMatch(t, `export (UNDERSTUDY_SECRET_FILE=(\S+))`)
		ca := first.awaitMatch(t, `--cacert (\S+)`)
		user.run(t, "export "+secret[1])
		password := strings.TrimSpace(user.run(t, "client user add curl --can write 2>/dev/null"))
		user.run(t, "alias curl='curl --disable --silent --show-error --cacert "+ca[1]+" --oauth2-bearer "+password+"'")
		return strings.NewReplacer("http://", "https://", "understudy.Options{", fmt.Sprintf("understudy.Options{SecretFile: %q, ", secret[2]))
	})
}

// The quick start's three commands run back to back in every order, each time on a new local cluster. Their output must
// be that of a cluster without the Redis map, and that map must follow the failover.
func TestQuickStart_WorksInEveryOrder(t *testing.T) {
	testsize.FullOnly(t)
	requireFixedPorts(t)

	file := filepath.Join(t.TempDir(), "person.txt")
	require.NoError(t, os.WriteFile(file, []byte("id=999\nname=Paola\n"), 0o600))

	for i, order := range []string{
		"update kill get", "update get kill", "kill update get", "kill get update", "get update kill", "get kill update",
	} {
		t.Run(order, func(t *testing.T) {
			port := 8300 + 20*i
			launcher := openTerminal(t, fmt.Sprintf("go run ./deploy/local -respawn 1s -port %d", port))
			primary := launcher.awaitMatch(t, `\d  (app\d) is the primary; in sync: app1, app2\n`)[1]
			standby := map[string]string{"app1": "app2", "app2": "app1"}[primary]

			user := openShell(t, root, (*exec.Cmd).Start)
			user.run(t, fmt.Sprintf(`alias client='"%s" --monitor 127.0.0.1:%d'`, binaries.Client, port))
			user.raiseExpiry(t)

			var sample struct{ Initial map[string]string }
			require.NoError(t, json.Unmarshal([]byte(document(t, "deploy/internal/cluster/profile.json")), &sample))
			state := sample.Initial
			requirePrintsState := func(command string) {
				want, err := json.MarshalIndent(state, "", "  ")
				require.NoError(t, err)
				user.check(t, command, string(want)+"\n")
			}

			for step := range strings.FieldsSeq(order) {
				switch step {
				case "update":
					state["id"], state["name"] = "999", "Paola"
					requirePrintsState("client -update -file " + file)
				case "kill":
					user.check(t, "client -kill-primary",
						"killed "+primary+"\n"+standby+" took over in epoch 2 (failover): no measured request took longer than 31 ms\n")
				case "get":
					requirePrintsState("client -get-state standby")
				}
			}

			launcher.awaitMatch(t, `\d  `+standby+` is the primary; in sync: app1, app2\n`)
			require.Regexp(t, `(?m)^redis +`+standby, user.run(t, "client map list"))
			require.Equal(t, 1, strings.Count(launcher.text(t), "failover complete"), launcher.text(t))
		})
	}
}

// tour runs the tour, appending flags to the launcher's command. start rewrites the launcher's expected initial output,
// and begin returns the substitutions for everything after it.
func tour(t *testing.T, flags string, start *strings.Replacer, begin func(first *terminalWindow, user shell) *strings.Replacer) {
	t.Helper()
	requireFixedPorts(t)

	// The tutorial spends ten seconds waiting for restarts and switchovers, so the short suite stops after the README.
	readme := document(t, "README.md")
	if testsize.Full(t) {
		requireProgram(t, "curl")
		readme += document(t, "docs/concepts.md > Getting started")
		readme += document(t, "pkg/understudy/README.md > A first program")
	}

	before := entries(t)
	user := openShell(t, root, (*exec.Cmd).Start)

	// The short suite needs only Go, and an encrypted cluster's proxy has another URL.
	_, err := exec.LookPath("redis-cli")
	usesRedis := err == nil && flags == ""
	// The optional step takes several seconds. The rest of the tour must work both with and without it.
	takesOptionalStep := usesRedis && testsize.Choose(t, false, true)

	var first terminalWindow
	var replacer *strings.Replacer
	var logChecks []func() // deferred, because waiting for log lines would delay the next command
	for _, b := range markdown.Blocks(readme) {
		switch text := b.Text; b.Language {
		case "text":
			window := first
			logChecks = append(logChecks, func() { window.awaitLines(t, text) })
		case "go":
			name := fileName.FindStringSubmatch(readme[:b.Offset])
			require.NotNil(t, name, "the line above a file says how to name it")
			require.NoError(t, os.WriteFile(filepath.Join(root, name[1]), []byte(replacer.Replace(text)), 0o600))
		case "console":
			if strings.Contains(text, "incr visits") {
				if !takesOptionalStep {
					continue
				}
				user.awaitStandbys(t) // On a busy host, -kill-primary would do that itself, and print a notice.
			}
			for step := range strings.SplitSeq(strings.TrimPrefix(text, "$ "), "\n$ ") {
				command, wantOutput, _ := strings.Cut(strings.TrimSuffix(step, "\n")+"\n", "\n")
				if strings.HasPrefix(command, "go run ./deploy/local") {
					first = openTerminal(t, command+flags)
					// Whichever node starts first may become the primary.
					first.awaitLines(t, strings.Replace(start.Replace(wantOutput), "app1 is the primary", "… is the primary", 1))
					continue
				}
				if strings.HasPrefix(command, "export PATH=") {
					user.check(t, command, wantOutput)
					replacer = begin(&first, user)
					user.stabilize(t)
					continue
				}
				if strings.HasPrefix(command, "redis-cli ") && !usesRedis {
					continue
				}
				if command == "client -kill-primary" || strings.HasPrefix(command, "client node kill ") {
					first.skip(t)
				}
				user.check(t, replacer.Replace(command), wantOutput)
			}
		}
	}
	for _, check := range logChecks {
		check()
	}
	user.requireOnlySampleKeys(t)
	require.NotRegexp(t, `request failed|requests, [1-9][\d,]* failed`, first.text(t))
	require.Equal(t, before, entries(t), "the tour leaves nothing in the repository")
}

// requireFixedPorts skips the test unless it is isolated, because the ports in README.md may be in use.
func requireFixedPorts(t *testing.T) {
	t.Helper()
	if errNoNamespaces != nil {
		t.Skipf("the ports of README.md may be in use: %s", errNoNamespaces)
	}
}

// document returns a file of the repository. A name of the form "PAGE > HEADING" selects one top-level section.
func document(t *testing.T, name string) string {
	t.Helper()
	build.DependOnSources(t)
	name, heading, isSection := strings.Cut(name, " > ")
	text, err := os.ReadFile(filepath.Join(root, name))
	require.NoError(t, err)
	if !isSection {
		return string(text)
	}

	_, section, found := strings.Cut(string(text), "\n## "+heading+"\n")
	require.True(t, found, "%s has no section %q", name, heading)
	section, _, _ = strings.Cut(section, "\n## ")
	return section
}

func entries(t *testing.T) (names []string) {
	t.Helper()
	all, err := os.ReadDir(root)
	require.NoError(t, err)
	for _, e := range all {
		names = append(names, e.Name())
	}
	return names
}

// volatilePattern matches the parts of the output that may differ from README.md. Quoted text and ", 0 failed" must
// match exactly.
var volatilePattern = regexp.MustCompile(`"[^"]*"|, 0 failed|…|\b\d[\d.:]*(?:,\d{3})*|  +`)

// outputPattern converts expected output to a regular expression. Numbers and column padding may vary, and "…"
// matches anything.
func outputPattern(lines string) string {
	var pattern strings.Builder
	for line := range strings.Lines(lines) {
		if strings.TrimSpace(line) == "…" {
			pattern.WriteString(`(?:.*\n)*?`)
			continue
		}
		end := 0
		for _, at := range volatilePattern.FindAllStringIndex(line, -1) {
			pattern.WriteString(regexp.QuoteMeta(line[end:at[0]]))
			end = at[1]
			switch found := line[at[0]:end]; found[0] {
			case '"', ',':
				pattern.WriteString(regexp.QuoteMeta(found))
			case ' ':
				pattern.WriteString(`  +`)
			case "…"[0]:
				pattern.WriteString(`.*`)
			default:
				pattern.WriteString(`\d[\d.:]*(?:,\d{3})*`)
			}
		}
		pattern.WriteString(regexp.QuoteMeta(line[end:]))
	}
	return pattern.String()
}

// terminalWindow captures the launcher's output.
type terminalWindow struct {
	output string // file name
	offset int    // offset of the output since the last kill
}

// openTerminal starts the launcher and sends it SIGINT when the test ends.
func openTerminal(t *testing.T, command string) terminalWindow {
	t.Helper()
	output, err := os.Create(filepath.Join(t.TempDir(), "output"))
	require.NoError(t, err)
	args := strings.Fields(command)
	launcher := exec.Command(args[0], args[1:]...) //nolint:noctx // it is stopped as its user does
	// These variables are meant for another cluster, and must not affect this one.
	launcher.Env = append(os.Environ(), "UNDERSTUDY_MONITORS=127.0.0.1:9", "UNDERSTUDY_SECRET_FILE=/nonexistent")
	launcher.Dir, launcher.Stdout, launcher.Stderr = root, output, output
	start(t, launcher, (*exec.Cmd).Start)
	t.Cleanup(func() { require.NoError(t, syscall.Kill(-launcher.Process.Pid, syscall.SIGINT)) })
	return terminalWindow{output: output.Name()}
}

// start uses begin to start cmd in a new process group, and waits for it to exit during cleanup. The child does not
// outlive this process.
func start(t *testing.T, cmd *exec.Cmd, begin func(*exec.Cmd) error) {
	t.Helper()
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	started, ended := make(chan error), make(chan struct{})
	go func() {
		defer close(ended)
		runtime.LockOSThread() // Pdeathsig fires when the starting thread exits
		started <- begin(cmd)
		_ = cmd.Wait() // killed by a signal
	}()
	require.NoError(t, <-started)
	t.Cleanup(func() { <-ended })
}

// text returns all output so far.
func (w *terminalWindow) text(t *testing.T) string {
	t.Helper()
	text, err := os.ReadFile(w.output)
	require.NoError(t, err)
	return string(text)
}

// skip excludes what the terminal has shown so far from later searches.
func (w *terminalWindow) skip(t *testing.T) {
	t.Helper()
	w.offset = strings.LastIndex(w.text(t), "\n") + 1
}

// awaitLines waits until the output contains lines. They may appear in any order, because several processes print
// them.
func (w *terminalWindow) awaitLines(t *testing.T, lines string) {
	t.Helper()
	for line := range strings.Lines(lines) {
		w.awaitMatch(t, `(?m)^`+outputPattern(line))
	}
}

// awaitMatch waits until the output matches a pattern and returns the submatches.
func (w *terminalWindow) awaitMatch(t *testing.T, expected string) []string {
	t.Helper()
	pattern := regexp.MustCompile(expected)
	for end := time.Now().Add(launchTimeout); ; time.Sleep(20 * time.Millisecond) {
		text := w.text(t)[w.offset:]
		if groups := pattern.FindStringSubmatch(text); groups != nil {
			return groups
		}
		require.False(t, time.Now().After(end), "the launcher does not show %s, but:\n%s", expected, text)
	}
}

// launchTimeout only guards against hangs. The launcher may have to compile while other tests run.
const launchTimeout = 2 * time.Minute

// shell is an interactive shell that runs documented commands.
type shell struct {
	in  io.Writer
	out *bufio.Reader
}

// prompt marks the end of each command's output.
const prompt = "-- done --"

// openShell uses start to run a shell in dir.
func openShell(t *testing.T, dir string, start func(*exec.Cmd) error) shell {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "sh")
	cmd.Dir = dir
	in, err := cmd.StdinPipe()
	require.NoError(t, err)
	out, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, start(cmd))
	t.Cleanup(func() { _ = cmd.Wait() }) // killed by the test's context
	s := shell{in, bufio.NewReader(out)}
	s.run(t, "alias redis-cli='redis-cli --no-raw'")              // as on a terminal
	s.run(t, "alias curl='curl --disable --silent --show-error'") // no ~/.curlrc and no progress meter
	return s
}

// run returns what the command prints.
func (s shell) run(t *testing.T, command string) string {
	t.Helper()
	_, err := fmt.Fprintf(s.in, "{ %s\n} </dev/null 2>&1; echo; echo '%s'\n", command, prompt)
	require.NoError(t, err)
	var out strings.Builder
	for {
		line, err := s.out.ReadString('\n')
		require.NoError(t, err, "%s: %s", command, &out)
		if line == prompt+"\n" {
			return strings.TrimRight(out.String(), "\n") + "\n"
		}
		out.WriteString(line)
	}
}

// check runs command once and compares its output with wantOutput.
func (s shell) check(t *testing.T, command, wantOutput string) {
	t.Helper()
	out := s.run(t, command)

	// A notice depends on timing, but one that is both documented and printed must match.
	if want := delayed.FindString(wantOutput); want != "" && strings.HasPrefix(out, "client: no standby") {
		require.Contains(t, out, want)
	}
	out = delayed.ReplaceAllString(out, "")
	wantOutput = delayed.ReplaceAllString(wantOutput, "")

	require.Regexp(t, `^`+outputPattern(wantOutput)+`\n?$`, out, "$ %s\nexpected output:\n%s", command, wantOutput)
}

// delayed matches the notice that the CLI prints when a request is slow.
var delayed = regexp.MustCompile(`(?m)^client: .*; retrying for up to \w+\n`)

// stabilize raises the heartbeat expiry and makes app1 the primary.
func (s shell) stabilize(t *testing.T) {
	t.Helper()
	s.raiseExpiry(t)
	s.check(t, "client switchover --to app1 >/dev/null", "")
}

// raiseExpiry raises the heartbeat expiry for a busy host. The expiry must stay short, because it is also the monitor's
// grace period after its start and after each pause.
func (s shell) raiseExpiry(t *testing.T) {
	t.Helper()
	s.check(t, "client config set heartbeat-expiry=600ms >/dev/null", "")

	// A monitor that is younger than the new expiry is now back in its first grace period, and cannot fail over.
	s.awaitStandbys(t)
}

// awaitStandbys waits until every map can fail over.
func (s shell) awaitStandbys(t *testing.T) {
	t.Helper()
	for end := time.Now().Add(requestTimeout); ; time.Sleep(50 * time.Millisecond) {
		out := s.run(t, "client map list -o json")
		var all []wire.MapStatus
		err := json.Unmarshal([]byte(out), &all)
		if err == nil && !slices.ContainsFunc(all, func(m wire.MapStatus) bool { return !m.Serving || !m.Failover.Possible }) {
			return
		}
		require.False(t, time.Now().After(end), "a map has no standby in sync: %s", out)
	}
}

// requireOnlySampleKeys checks that the primary and the standby match and contain only the sample profile's keys.
func (s shell) requireOnlySampleKeys(t *testing.T) {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(root, "deploy/internal/cluster/profile.json"))
	require.NoError(t, err)
	var sample struct{ Initial map[string]string }
	require.NoError(t, json.Unmarshal(text, &sample))
	primary := s.run(t, "client -get-state primary 2>/dev/null")
	require.Equal(t, primary, s.run(t, "client -get-state standby 2>/dev/null"))
	var state map[string]string
	require.NoError(t, json.Unmarshal([]byte(primary), &state))
	require.Equal(t, slices.Sorted(maps.Keys(sample.Initial)), slices.Sorted(maps.Keys(state)))
}
