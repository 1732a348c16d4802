package e2e

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// startClient starts the CLI, whose output the caller must read or close before it waits for the process.
func (f *fixture) startClient(stderr io.Writer, args ...string) (*exec.Cmd, io.ReadCloser) {
	f.t.Helper()
	cmd := exec.CommandContext(f.t.Context(), binaries.Client, append(args, "--timeout", requestTimeout.String())...)
	cmd.Env = []string{"UNDERSTUDY_MONITOR=" + f.MonitorURL(), "UNDERSTUDY_SECRET_FILE=" + f.SecretFile()}
	cmd.Stderr = stderr

	stdout, err := cmd.StdoutPipe()
	require.NoError(f.t, err)
	require.NoError(f.t, cmd.Start())
	return cmd, stdout
}

// The values have the largest size, and escaping expands each of their bytes to six.
func TestClientOutput_StreamsLargeMap(t *testing.T) {
	const keys, escapedBytes = 14, 6 * kv.MaxValue
	f := startCluster(t)
	file := filepath.Join(t.TempDir(), "changes")
	for i := range keys {
		require.NoError(t, os.WriteFile(file, fmt.Appendf(nil, "k%d=%s\n", i, strings.Repeat("\x01", kv.MaxValue)), 0o600))
		got := f.client("-update", "-file", file, "--quiet")
		require.Zero(t, got.code, got.stderr)
	}
	require.NoError(t, os.WriteFile(file, []byte("banner=on\n"), 0o600))

	for _, args := range [][]string{{"-update", "-file", file}, {"-get-state", "standby"}} {
		cmd, stdout := f.startClient(t.Output(), args...)

		// The unread value keeps the process alive while it is measured.
		_, err := io.CopyN(io.Discard, stdout, (keys-1)*escapedBytes)
		require.NoError(t, err)
		require.Less(t, peakRSS(t, cmd.Process.Pid), int64(100<<20), args)

		rest, err := io.ReadAll(stdout)
		require.NoError(t, err)
		require.NoError(t, cmd.Wait())
		require.True(t, bytes.HasSuffix(rest, []byte("\n}\n")))
	}

	// A closed pipe must not kill the process before it has reported the update.
	var stderr strings.Builder
	cmd, stdout := f.startClient(&stderr, "-update", "-file", file)
	require.NoError(t, stdout.Close())

	require.Error(t, cmd.Wait())
	require.Equal(t, problem.ExitFailed, cmd.ProcessState.ExitCode())
	require.Contains(t, stderr.String(), "the keys were set")
}
