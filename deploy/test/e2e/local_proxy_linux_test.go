package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/proxy"
	"understudy.example/pkg/testkit/markdown"
	"understudy.example/pkg/testkit/testsize"
)

// The proxy prints what its guide shows, and the guides' clients work through it, also after the primary is killed.
func TestLocalProxy_RunsGuideExamples(t *testing.T) {
	testsize.FullOnly(t)
	for _, name := range []string{"curl", "etcdctl", "python3"} {
		requireProgram(t, name)
	}
	f, dir := startCluster(t, encrypted), t.TempDir()
	added := f.client("user", "add", "shop", "--can", "write", "--map", "shop", "--create-map", "--write-login", filepath.Join(dir, "shop.login"))
	require.Zero(t, added.code, added.stderr)

	address := freeAddress(t)
	localize := strings.NewReplacer(proxy.DefaultAddress, address).Replace
	_, section, _ := strings.Cut(document(t, "docs/proxy.md"), "## Run it by hand")
	blocks := markdown.Blocks(localize(section))
	commandLine, wantOutput, _ := strings.Cut(blocks[0].Text, "\n")
	shellClients := blocks[1].Text
	pythonClient := localize(markdown.Containing(t, document(t, "client/README.md"), "import http.client")[0])
	require.NoError(t, os.WriteFile(filepath.Join(dir, "example.py"), []byte(pythonClient), 0o600))

	output, err := os.Create(filepath.Join(dir, "output"))
	require.NoError(t, err)
	defer output.Close()
	args := strings.Fields(strings.TrimPrefix(commandLine, "$ understudy "))
	cmd := exec.CommandContext(t.Context(), binaries.Client, append(args, "--listen", address)...)
	cmd.Dir = dir
	cmd.Stdout = output
	cmd.Stderr = t.Output()
	require.NoError(t, cmd.Start())
	t.Cleanup(func() { _ = cmd.Wait() }) // killed by the context

	var printed []byte
	f.await("the proxy has started", func() bool {
		printed, err = os.ReadFile(output.Name())
		return err == nil && len(printed) > 0
	})
	require.Equal(t, wantOutput, string(printed))

	const prelude = "export no_proxy='*' ETCDCTL_DIAL_TIMEOUT=30s ETCDCTL_COMMAND_TIMEOUT=30s; exec 2>&1\n"
	runClients := func(visits int) {
		require.Contains(t, runScript(t, dir, prelude+shellClients), fmt.Sprintf("visits\n%d\n", visits))
		require.Equal(t, "(204, b'')\n(200, b'Ada')\n", runScript(t, dir, "python3 example.py"))
	}
	runClients(1)
	f.await("all maps can fail over", func() bool { return f.client("health").code == 0 })
	status, err := f.Status(t.Context())
	require.NoError(t, err)
	require.Equal(t, "shop", status.Maps[1].Name)
	f.kill(status.Maps[1].Primary)
	runClients(2)

	require.NoError(t, cmd.Process.Signal(os.Interrupt))
	require.NoError(t, cmd.Wait())
}
