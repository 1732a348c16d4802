package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/internal/netns"
	"understudy.example/pkg/testkit/markdown"
)

// manualRunner follows docs/installation.md#install-from-source on three hosts, each with its own directory and network
// namespace.
type manualRunner struct {
	t        *testing.T
	dir      string
	replacer *strings.Replacer // maps the guide's addresses to the hosts'
	hosts    map[string]*netns.Host
}

// TestManualInstall_CommandsSucceed runs the section's commands, substituting only the addresses.
func TestManualInstall_CommandsSucceed(t *testing.T) {
	t.Parallel()
	requireProgram(t, "curl")
	r := newManualRunner(t, "10.0.0.1", "10.0.0.2", "10.0.0.3")
	_, chapter, found := strings.Cut(document(t, "docs/installation.md"), "\n## Install from source\n")
	require.True(t, found)
	chapter, _, _ = strings.Cut(chapter, "\n## ")
	secret := regexp.MustCompile("`(\\(umask .*? > secret\\))`").FindStringSubmatch(chapter)
	require.NotNil(t, secret)
	r.shellOn("10.0.0.1").run(t, secret[1])
	r.distribute("secret")

	blocks := markdown.Blocks(chapter)
	require.Len(t, blocks, 2)
	for line := range strings.Lines(blocks[0].Text) {
		r.startDaemon(line)
	}
	user := r.shellOn("10.0.0.2")
	user.run(t, "alias curl='curl --silent --show-error --fail'")
	status := regexp.MustCompile("`(bin/client status)`").FindStringSubmatch(chapter)
	require.NotNil(t, status)
	commands := strings.Split(strings.TrimSpace(r.replacer.Replace(blocks[1].Text)), "\n")
	user.run(t, commands[0])
	for end := time.Now().Add(awaitTimeout); ; time.Sleep(50 * time.Millisecond) {
		text := user.run(t, status[1])
		if strings.Contains(text, "HEALTHY") {
			break
		}
		require.True(t, time.Now().Before(end), "no failover becomes possible: %s", text)
	}
	for _, c := range commands[1:] {
		require.Equal(t, "0", strings.TrimSpace(user.run(t, c+" 2>error; echo $?")), "%s: %s", c, user.run(t, "cat error"))
	}
	require.Equal(t, "Ada", strings.TrimSpace(user.run(t, "bin/client get name")))
	for _, address := range []string{"10.0.0.1", "10.0.0.2", "10.0.0.3"} {
		require.Equal(t, []string{"1F90"}, r.ports(address), "only port 8080 is open")
	}
}

func newManualRunner(t *testing.T, addresses ...string) *manualRunner {
	t.Helper()
	if errNoNetwork != nil {
		t.Skipf("virtual network unavailable: %v", errNoNetwork)
	}
	network, err := netns.New()
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, network.Close()) })
	r := &manualRunner{t: t, dir: t.TempDir(), hosts: map[string]*netns.Host{}}
	var pairs []string
	for _, a := range addresses {
		r.hosts[a], err = network.Add(a)
		require.NoError(t, err)
		pairs = append(pairs, a+":", r.hosts[a].Address()+":")
		require.NoError(t, os.Mkdir(filepath.Join(r.dir, a), 0o700))
		bin, err := filepath.Abs(filepath.Dir(binaries.Client))
		require.NoError(t, err)
		require.NoError(t, os.Symlink(bin, filepath.Join(r.dir, a, "bin")))
	}
	r.replacer = strings.NewReplacer(pairs...)
	return r
}

func (r *manualRunner) shellOn(address string) shell {
	r.t.Helper()
	return openShell(r.t, filepath.Join(r.dir, address), r.hosts[address].Start)
}

// distribute copies a file from the first host to the others.
func (r *manualRunner) distribute(file string) {
	r.t.Helper()
	text, err := os.ReadFile(filepath.Join(r.dir, "10.0.0.1", file))
	require.NoError(r.t, err)
	for address := range r.hosts {
		require.NoError(r.t, os.WriteFile(filepath.Join(r.dir, address, file), text, 0o600))
	}
}

// startDaemon runs command on the host given by its -listen flag.
func (r *manualRunner) startDaemon(command string) {
	r.t.Helper()
	listen := regexp.MustCompile(`-listen ([\d.]+):8080 `).FindStringSubmatch(command)
	require.NotNil(r.t, listen, command)
	args := strings.Fields(r.replacer.Replace(command))
	cmd := exec.CommandContext(r.t.Context(), args[0], args[1:]...)
	cmd.Dir = filepath.Join(r.dir, listen[1])
	start(r.t, cmd, r.hosts[listen[1]].Start)
}

// ports returns a host's listening ports in hexadecimal, as in /proc/net/tcp.
func (r *manualRunner) ports(address string) (all []string) {
	r.t.Helper()
	text := r.shellOn(address).run(r.t, "cat /proc/net/tcp /proc/net/tcp6")
	for _, found := range regexp.MustCompile(`(?m)^ +\d+: [0-9A-F]+:([0-9A-F]{4}) [0-9A-F]+:0000 0A `).FindAllStringSubmatch(text, -1) {
		all = append(all, found[1])
	}
	return all
}
