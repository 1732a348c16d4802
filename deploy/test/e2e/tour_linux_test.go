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
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// root is the directory of the repository.
const root = "../../.."

// The blocks of the tour, which begins in README.md and goes on in docs/tour.md:
//   - console: commands, each behind "$ ", and what they print;
//   - text: what the first terminal, that of the launcher, shows after the last kill, among other lines;
//   - go: a file, named in the line above;
//   - sh: for a reader's own machines.
var (
	block    = regexp.MustCompile("(?ms)^```(\\w+)\n(.*?)^```$")
	fileName = regexp.MustCompile("Save this as `([^`]+)`:\n$")
)

// TestTour_MatchesOutput runs the commands of the tour as its reader does, and compares what they
// print. See [printed] for what may differ. It assumes no duration, and no order of the launcher's lines.
func TestTour_MatchesOutput(t *testing.T) {
	same := strings.NewReplacer()
	tour(t, "", same, func(*terminalWindow, shell) *strings.Replacer { return same })
}

// TestTour_MatchesOutputWithEncryption does the same with encryption.
func TestTour_MatchesOutputWithEncryption(t *testing.T) {
	testsize.FullOnly(t)
	start := strings.NewReplacer("browser: http:", `browser, as a user from "understudy user add": https:`)
	tour(t, " -secure", start, func(first *terminalWindow, user shell) *strings.Replacer {
		secret := first.awaitMatch(t, `export (UNDERSTUDY_SECRET_FILE=(\S+))`)
		ca := first.awaitMatch(t, `--cacert (\S+)`)
		user.run(t, "export "+secret[1])
		password := strings.TrimSpace(user.run(t, "client user add curl --can write 2>/dev/null"))
		user.run(t, "alias curl='curl --silent --show-error --cacert "+ca[1]+" --oauth2-bearer "+password+"'")
		return strings.NewReplacer("http://", "https://", "understudy.Options{", fmt.Sprintf("understudy.Options{SecretFile: %q, ", secret[2]))
	})
}

// tour runs the commands, the launcher's with more flags. start replaces what differs in its first
// lines. Then begin says what its user has to replace in all that follows.
func tour(t *testing.T, flags string, start *strings.Replacer, begin func(first *terminalWindow, user shell) *strings.Replacer) {
	t.Helper()
	requireFixedPorts(t)
	requireProgram(t, "curl")
	readme := document(t, "README.md") + document(t, "docs/tour.md")
	before := entries(t)
	user := openShell(t, root, (*exec.Cmd).Start)
	var first terminalWindow
	var here *strings.Replacer
	for _, b := range block.FindAllStringSubmatchIndex(readme, -1) {
		switch kind, text := readme[b[2]:b[3]], readme[b[4]:b[5]]; kind {
		case "text":
			first.awaitLines(t, text)
		case "go":
			name := fileName.FindStringSubmatch(readme[:b[0]])
			require.NotNil(t, name, "the line above a file says how to name it")
			require.NoError(t, os.WriteFile(filepath.Join(root, name[1]), []byte(here.Replace(text)), 0o600))
		case "console":
			killed := false
			for step := range strings.SplitSeq(strings.TrimPrefix(text, "$ "), "\n$ ") {
				command, prints, _ := strings.Cut(strings.TrimSuffix(step, "\n")+"\n", "\n")
				if strings.HasPrefix(command, "go run ./deploy/local") {
					first = openTerminal(t, command+flags)
					// The node that starts first may be alone for long enough to become the primary.
					first.awaitLines(t, strings.Replace(start.Replace(prints), "app1 is the primary", "… is the primary", 1))
					continue
				}
				if strings.HasPrefix(command, "alias client=") {
					user.check(t, command, prints)
					here = begin(&first, user)
					user.stabilize(t)
					continue
				}
				if !killed { // the commands after a kill must work without a standby
					user.awaitStandbys(t)
				}
				if command == "client -kill-primary" || strings.HasPrefix(command, "client node kill ") {
					first.skip(t)
					killed = true
				}
				user.check(t, here.Replace(command), prints)
			}
		}
	}
	user.requireOnlySampleKeys(t)
	require.NotRegexp(t, `request failed|requests, [1-9][\d,]* failed`, first.text(t))
	require.Equal(t, before, entries(t), "the tour leaves nothing in the repository")
}

// requireFixedPorts skips a test that uses the ports of README.md where others may have them.
func requireFixedPorts(t *testing.T) {
	t.Helper()
	if errNoNamespaces != nil {
		t.Skipf("the ports of README.md may be in use: %s", errNoNamespaces)
	}
}

// document returns the text of a file of the repository.
func document(t *testing.T, name string) string {
	t.Helper()
	build.DependOnSources(t)
	text, err := os.ReadFile(filepath.Join(root, name))
	require.NoError(t, err)
	return string(text)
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

// varying finds what need not be as README.md has it. What is in quotes is as it says, and so is that
// no request failed.
var varying = regexp.MustCompile(`"[^"]*"|, 0 failed|…|\b\d[\d.:]*(?:,\d{3})*|  +`)

// outputPattern returns a pattern for lines of README.md. A number may be another one, a gap
// between columns may be wider, and "…" stands for anything.
func outputPattern(lines string) string {
	var pattern strings.Builder
	for line := range strings.Lines(lines) {
		if strings.TrimSpace(line) == "…" {
			pattern.WriteString(`(?:.*\n)*?`)
			continue
		}
		end := 0
		for _, at := range varying.FindAllStringIndex(line, -1) {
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

// terminalWindow is where the launcher runs.
type terminalWindow struct {
	output string // a file
	seen   int    // bytes of it that are older than the last kill
}

// openTerminal starts the launcher, and presses Ctrl-C at the end of the test.
func openTerminal(t *testing.T, command string) terminalWindow {
	t.Helper()
	output, err := os.Create(filepath.Join(t.TempDir(), "output"))
	require.NoError(t, err)
	args := strings.Fields(command)
	launcher := exec.Command(args[0], args[1:]...) //nolint:noctx // it is stopped as its user does
	launcher.Dir, launcher.Stdout, launcher.Stderr = root, output, output
	start(t, launcher, (*exec.Cmd).Start)
	t.Cleanup(func() { require.NoError(t, syscall.Kill(-launcher.Process.Pid, syscall.SIGINT)) })
	return terminalWindow{output: output.Name()}
}

// start has begin start a process in a group of its own, and waits for its end when the test has
// ended it. The process does not outlive this one.
func start(t *testing.T, cmd *exec.Cmd, begin func(*exec.Cmd) error) {
	t.Helper()
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGKILL}
	started, ended := make(chan error), make(chan struct{})
	go func() {
		defer close(ended)
		runtime.LockOSThread() // the process ends with the thread that started it
		started <- begin(cmd)
		_ = cmd.Wait() // it was ended by a signal
	}()
	require.NoError(t, <-started)
	t.Cleanup(func() { <-ended })
}

// text returns all that the terminal has shown.
func (w *terminalWindow) text(t *testing.T) string {
	t.Helper()
	text, err := os.ReadFile(w.output)
	require.NoError(t, err)
	return string(text)
}

// skip excludes what the terminal has shown so far from later searches.
func (w *terminalWindow) skip(t *testing.T) {
	t.Helper()
	w.seen = strings.LastIndex(w.text(t), "\n") + 1
}

// awaitLines waits until the terminal has shown the lines, in any order: they come from several processes.
func (w *terminalWindow) awaitLines(t *testing.T, lines string) {
	t.Helper()
	for line := range strings.Lines(lines) {
		w.awaitMatch(t, `(?m)^`+outputPattern(line))
	}
}

// awaitMatch waits until the terminal has shown what fits a pattern, and returns its groups.
func (w *terminalWindow) awaitMatch(t *testing.T, expected string) []string {
	t.Helper()
	pattern := regexp.MustCompile(expected)
	for end := time.Now().Add(launchTimeout); ; time.Sleep(20 * time.Millisecond) {
		text := w.text(t)[w.seen:]
		if groups := pattern.FindStringSubmatch(text); groups != nil {
			return groups
		}
		require.False(t, time.Now().After(end), "the launcher does not show %s, but:\n%s", expected, text)
	}
}

// launchTimeout only ends a test that hangs. The launcher may have to compile, beside other tests.
const launchTimeout = 2 * time.Minute

// shell is where the reader types commands.
type shell struct {
	in  io.Writer
	out *bufio.Reader
}

// prompt is printed behind the output of each command.
const prompt = "-- done --"

// openShell opens a shell in a directory. start starts it.
func openShell(t *testing.T, dir string, start func(*exec.Cmd) error) shell {
	t.Helper()
	cmd := exec.CommandContext(t.Context(), "sh")
	cmd.Dir = dir
	in, err := cmd.StdinPipe()
	require.NoError(t, err)
	out, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, start(cmd))
	t.Cleanup(func() { _ = cmd.Wait() }) // the test's context has ended it
	s := shell{in, bufio.NewReader(out)}
	s.run(t, "alias curl='curl --silent --show-error'") // as in a terminal, without a meter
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

// check runs a command once, and compares what it prints with README.md. It only waits for the status, which
// names no failover for a moment after each pause of the monitor.
func (s shell) check(t *testing.T, command, prints string) {
	t.Helper()
	pattern := regexp.MustCompile(`^` + outputPattern(prints) + `\n?$`)
	for end := time.Now().Add(requestTimeout); ; time.Sleep(50 * time.Millisecond) {
		out := delayed.ReplaceAllString(s.run(t, command), "")
		if pattern.MatchString(out) {
			return
		}
		waits := command == "client status" && time.Now().Before(end)
		require.True(t, waits, "$ %s\nthe tour says:\n%s\nand it prints:\n%s", command, prints, out)
	}
}

// delayed finds the notice of a client whose request takes long.
var delayed = regexp.MustCompile(`(?m)^client: .*; retrying for up to \w+\n`)

// stabilize makes app1 the primary, and gives the heartbeats of a busy machine more time. The expiry must stay
// short: after each pause of its own, the monitor decides nothing for that long.
func (s shell) stabilize(t *testing.T) {
	t.Helper()
	s.check(t, "client config set heartbeat-expiry=600ms >/dev/null", "")
	s.awaitStandbys(t)
	s.check(t, "client switchover --to app1 >/dev/null", "")
}

// awaitStandbys waits until every map could fail over. A reader types slowly enough for that.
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

// requireOnlySampleKeys checks that primary and standby print the same, and only keys of the sample record.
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
