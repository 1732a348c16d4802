package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/internal/netns"
	"understudy.example/pkg/testkit/testsize"
)

// This file runs the guides of docs as a reader does: as root, without flags, on machines that init and join have set
// up. A machine is a shell with namespaces of its own for the network, processes, files and the host name. Only the
// addresses are others than in the guides, and a script stands in for systemd.
//
// [guideSteps] has the order of the blocks. Each block must have exactly one step, so a new one cannot go untested.

// A guideStep is a block of a guide, or what the reader does or sees between two blocks.
type guideStep struct {
	// page and has name a block: the only one of that page with this text. A block whose first line is a comment with
	// a path is added to that file. The lines of any other block are run, and each must end with 0.
	page, contains string
	// do is a command of the test, in place of a block.
	do string
	// on names the machines, which take the step one after the other. Commas separate those for each line of a block.
	// The default is the monitor's machine.
	on string
	// retry repeats each command until it ends with 0. Such commands must change nothing.
	retry bool
	// skipReason says where the block is run instead, or which program it would need.
	skipReason string
}

// notGuides are the pages of docs whose blocks need no step. Any new page is a guide.
var notGuides = []string{
	"tour.md", "containers.md", "kubernetes.md", "postgresql.md", // Other tests follow them.
	"from-etcd.md", "http.md", "internals.md", "measuring.md", "page.md", "settings.md", "testing.md", "topology.md",
}

var (
	anyBlock     = regexp.MustCompile("(?ms)^ *```(\\w*)\n(.*?)^ *```$")
	fileComment  = regexp.MustCompile(`^# (/\S+)\n`)
	cronTimes    = regexp.MustCompile(`^(?:[\d*]+ ){5}`)
	printedToken = regexp.MustCompile(`(?m)^(understudy-secret-token-\S+)$`)
	readsToken   = regexp.MustCompile(`^understudy (join|init --replace)\b`)
)

// TestGuides_CommandsSucceed runs the blocks of the guides. The short size checks only that each has a step.
func TestGuides_CommandsSucceed(t *testing.T) {
	t.Parallel()
	texts := stepBlocks(t)
	t.Run("on machines", func(t *testing.T) {
		testsize.FullOnly(t)
		requireProgram(t, "curl")
		s := newGuideSession(t)
		for i, step := range guideSteps {
			if step.skipReason == "" {
				s.runStep(step, texts[i])
			}
		}
	})
}

// stepBlocks returns the text of each step. It requires that steps and blocks match.
func stepBlocks(t *testing.T) (texts []string) {
	t.Helper()
	pages, err := filepath.Glob(filepath.Join(root, "docs", "*.md"))
	require.NoError(t, err)
	left := map[string][]string{}
	for _, path := range append(pages, filepath.Join(root, "README.md")) {
		if slices.Contains(notGuides, filepath.Base(path)) {
			continue
		}
		page := strings.TrimPrefix(path, root+"/")
		for _, b := range anyBlock.FindAllStringSubmatch(document(t, page), -1) {
			isOutput, isTour := b[1] == "text" || b[1] == "toml", b[1] == "console" && page == "README.md"
			if !isOutput && !isTour {
				left[page] = append(left[page], b[2])
			}
		}
	}
	for _, step := range guideSteps {
		if step.page == "" {
			texts = append(texts, step.do)
			continue
		}
		matches := func(text string) bool { return strings.Contains(text, step.contains) }
		i := slices.IndexFunc(left[step.page], matches)
		require.GreaterOrEqual(t, i, 0, "%s has no further block with %q", step.page, step.contains)
		texts = append(texts, left[step.page][i])
		left[step.page] = slices.Delete(left[step.page], i, i+1)
		require.False(t, slices.ContainsFunc(left[step.page], matches), "%s has two blocks with %q", step.page, step.contains)
	}
	for page, blocks := range left {
		require.Empty(t, blocks, "these blocks of %s need a step in guideSteps", page)
	}
	return texts
}

// guideSession is the reader's machines.
type guideSession struct {
	t        *testing.T
	machines map[string]shell
	here     *strings.Replacer // the addresses of the guides → those of the machines
	token    string            // the last one that init has printed
}

func newGuideSession(t *testing.T) *guideSession {
	t.Helper()
	if errNoNetwork != nil {
		t.Skipf("there can be no network for this test: %v", errNoNetwork)
	}
	network, err := netns.NewEthernet(false)
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, network.Close()) })
	repository, err := filepath.Abs(root)
	require.NoError(t, err)
	shared := t.TempDir()
	require.NoError(t, os.Mkdir(filepath.Join(shared, "bin"), 0o700))
	installCommandLine(t, filepath.Join(shared, "bin"))

	s := &guideSession{t: t, machines: map[string]shell{}}
	addresses := []string{"10.0.0.100", network.Address(100).String()}
	addresses = append(addresses, "https://HOST/BUCKET/PREFIX", serveGuideBucket(t, network.Address(1), shared))
	for i, name := range []string{"app1", "app2", "m1", "fourth"} {
		host, err := network.Add(name)
		require.NoError(t, err)
		addresses = append(addresses, fmt.Sprint("10.0.0.", i+1), host.Address())
		s.machines[name] = openShell(t, shared, func(cmd *exec.Cmd) error {
			cmd.Env = []string{
				"PATH=/usr/local/bin:" + os.Getenv("PATH"), "machine=" + name, "shared=" + shared, "expiry=" + testExpiry,
				"repository=" + repository, "monitor=" + binaries.Monitor, "node=" + binaries.Appnode,
				"SSL_CERT_FILE=" + filepath.Join(shared, "store.pem"),
			}
			// When the shell ends, the kernel ends all other processes of its namespace.
			cmd.SysProcAttr = &syscall.SysProcAttr{
				Cloneflags: syscall.CLONE_NEWPID | syscall.CLONE_NEWUTS, Unshareflags: syscall.CLONE_NEWNS,
			}
			return host.Start(cmd)
		})
		s.machines[name].run(t, `. "$repository/deploy/test/e2e/testdata/boot.sh"`)
	}
	s.here = strings.NewReplacer(addresses...)
	return s
}

// installCommandLine writes the program "understudy" to a directory. Like [fixture.client], it has a timeout that suits
// a busy machine, unless the command has a long one already.
func installCommandLine(t *testing.T, dir string) {
	t.Helper()
	script := fmt.Sprintf(`#!/bin/sh
case $1 in init | join | leave | backup) ;; *) set -- --timeout %s "$@" ;; esac
exec '%s' "$@"
`, requestTimeout, binaries.Client)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "understudy"), []byte(script), 0o700))
}

// runStep carries out a step with its text.
func (s *guideSession) runStep(step guideStep, text string) {
	s.t.Helper()
	commands := strings.Split(strings.TrimSpace(text), "\n")
	if file := fileComment.FindStringSubmatch(text); file != nil {
		commands = []string{"cat >>" + file[1] + " <<'END'\n" + text + "END"}
	}
	places := strings.Split(step.on, ",")
	require.Contains(s.t, []int{1, len(commands)}, len(places), "each line needs its machines: %s", text)
	for i, command := range commands {
		machines := strings.Fields(places[i%len(places)])
		if len(machines) == 0 {
			machines = []string{"m1"}
		}
		for _, machine := range machines {
			s.run(machine, cronTimes.ReplaceAllString(command, ""), step.retry)
		}
	}
}

// run runs a command on a machine, and requires that it ends with 0.
func (s *guideSession) run(machine, command string, retry bool) {
	s.t.Helper()
	typed := s.here.Replace(command)
	if readsToken.MatchString(typed) {
		typed = "echo " + s.token + " | " + typed // The reader pastes it at the prompt.
	}
	for end := time.Now().Add(awaitTimeout); ; time.Sleep(200 * time.Millisecond) {
		out := s.machines[machine].run(s.t, typed+"\necho exit code $?")
		if printed, ok := strings.CutSuffix(out, "exit code 0\n"); ok {
			s.t.Logf("%s# %s\n%s", machine, command, printed)
			if token := printedToken.FindStringSubmatch(out); token != nil {
				s.token = token[1]
			}
			return
		}
		if !retry || time.Now().After(end) {
			for name, m := range s.machines {
				s.t.Logf("the logs of %s:\n%s", name, m.run(s.t, "tail -n 20 /run/*.log"))
			}
			require.FailNow(s.t, "a command has failed", "%s# %s\n%s", machine, command, out)
		}
	}
}
