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
	"understudy.example/pkg/testkit/markdown"
	"understudy.example/pkg/testkit/testsize"
)

// This file runs the guides in docs as a user would: as root, without extra flags, on hosts set up by init and join.
// Each host is a shell with its own network, PID, mount and UTS namespaces. Only addresses and memory differ from the
// guides, and a script replaces systemd.
//
// [guideSteps] selects the code blocks and defines their order.

// A guideStep is a code block from a guide, or an action or check between two blocks.
type guideStep struct {
	// page and contains identify a block: the only one on page that contains the text. If its first line is a comment
	// with a path, the block is appended to that file. Otherwise each line is run and must exit with 0.
	page, contains string
	// do is a command to run instead of a block.
	do string
	// on lists the hosts that run the step, in order. Commas separate the hosts for each line of a block. The default
	// is the monitor's host.
	on string
	// retry reruns each command until it exits with 0. Such commands must have no side effects.
	retry bool
}

var (
	fileComment         = regexp.MustCompile(`^# (/\S+)\n`)
	cronTimes           = regexp.MustCompile(`^(?:[\d*]+ ){5}`)
	printedToken        = regexp.MustCompile(`(?m)^(understudy-secret-token-\S+)$`)
	tokenCommandPattern = regexp.MustCompile(`^understudy (join|init --replace)\b`)
)

// TestGuides_CommandsSucceed runs the guides' code blocks. In the short suite, it only checks that the blocks exist.
func TestGuides_CommandsSucceed(t *testing.T) {
	t.Parallel()
	texts := stepBlocks(t)
	t.Run("on machines", func(t *testing.T) {
		testsize.FullOnly(t)
		requireProgram(t, "curl")
		s := newGuideSession(t)
		for i, step := range guideSteps {
			s.runStep(step, texts[i])
		}
	})
}

// stepBlocks returns the text of each step, and fails the test unless each step identifies one block.
func stepBlocks(t *testing.T) (texts []string) {
	t.Helper()
	remaining := map[string][]string{}
	for _, step := range guideSteps {
		if step.page == "" {
			texts = append(texts, step.do)
			continue
		}
		if _, isRead := remaining[step.page]; !isRead {
			remaining[step.page] = commandBlocks(t, step.page)
		}

		matches := func(text string) bool { return strings.Contains(text, step.contains) }
		i := slices.IndexFunc(remaining[step.page], matches)
		require.GreaterOrEqual(t, i, 0, "%s has no further block with %q", step.page, step.contains)
		texts = append(texts, remaining[step.page][i])
		remaining[step.page] = slices.Delete(remaining[step.page], i, i+1)
		require.False(t, slices.ContainsFunc(remaining[step.page], matches), "%s has two blocks with %q", step.page, step.contains)
	}
	return texts
}

// commandBlocks returns the code blocks of a [document], except for output and the tour.
func commandBlocks(t *testing.T, page string) (texts []string) {
	t.Helper()
	for _, b := range markdown.Blocks(document(t, page)) {
		isTour := b.Language == "console" && (page == "README.md" || page == "docs/concepts.md")
		if b.Language != "text" && b.Language != "toml" && !isTour {
			texts = append(texts, b.Text)
		}
	}
	return texts
}

// guideSession holds the hosts on which the guides run.
type guideSession struct {
	t        *testing.T
	machines map[string]shell
	replacer *strings.Replacer // maps the guides' addresses to the hosts'
	token    string            // most recent token printed by init
}

func newGuideSession(t *testing.T) *guideSession {
	t.Helper()
	if errNoNetwork != nil {
		t.Skipf("virtual network unavailable: %v", errNoNetwork)
	}
	network, err := netns.NewEthernet()
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, network.Close()) })
	repository, err := filepath.Abs(root)
	require.NoError(t, err)
	shared := t.TempDir()
	require.NoError(t, os.Mkdir(filepath.Join(shared, "bin"), 0o700))
	installCommandLine(t, filepath.Join(shared, "bin"))

	s := &guideSession{t: t, machines: map[string]shell{}}
	addresses := []string{"https://HOST/BUCKET/PREFIX", serveGuideBucket(t, network.Address(1), shared)}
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
			// When the shell exits, the kernel kills all other processes in its PID namespace.
			cmd.SysProcAttr = &syscall.SysProcAttr{
				Cloneflags: syscall.CLONE_NEWPID | syscall.CLONE_NEWUTS, Unshareflags: syscall.CLONE_NEWNS,
			}
			return host.Start(cmd)
		})
		s.machines[name].run(t, `. "$repository/deploy/test/e2e/testdata/boot.sh"`)
	}

	// join rejects more memory than the host has.
	s.replacer = strings.NewReplacer(append(addresses, "--memory 4GiB", "--memory 1GiB")...)
	return s
}

// installCommandLine writes an "understudy" wrapper to dir. Like [fixture.client], it sets a timeout long enough for a
// busy host, except for commands whose default is already long.
func installCommandLine(t *testing.T, dir string) {
	t.Helper()
	script := fmt.Sprintf(`#!/bin/sh
case $1 in init | join | leave | backup) ;; *) set -- --timeout %s "$@" ;; esac
exec '%s' "$@"
`, requestTimeout, binaries.Client)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "understudy"), []byte(script), 0o700))
}

func (s *guideSession) runStep(step guideStep, text string) {
	s.t.Helper()
	commands := strings.Split(strings.TrimSpace(text), "\n")
	if file := fileComment.FindStringSubmatch(text); file != nil {
		commands = []string{"cat >>" + file[1] + " <<'END'\n" + text + "END"}
	}
	hostGroups := strings.Split(step.on, ",")
	require.Contains(s.t, []int{1, len(commands)}, len(hostGroups), "each line needs its machines: %s", text)
	for i, command := range commands {
		machines := strings.Fields(hostGroups[i%len(hostGroups)])
		if len(machines) == 0 {
			machines = []string{"m1"}
		}
		for _, machine := range machines {
			s.run(machine, cronTimes.ReplaceAllString(command, ""), step.retry)
		}
	}
}

// run runs command on a host and requires it to exit with 0.
func (s *guideSession) run(machine, command string, retry bool) {
	s.t.Helper()
	typed := s.replacer.Replace(command)
	if tokenCommandPattern.MatchString(typed) {
		typed = "echo " + s.token + " | " + typed // The user would paste it at the prompt.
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
