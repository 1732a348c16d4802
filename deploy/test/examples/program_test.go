package examples

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// awaitTimeout bounds each wait. It is generous because the host may be busy.
const awaitTimeout = 90 * time.Second

// program is a running example.
type program struct {
	t      *testing.T
	cmd    *exec.Cmd
	output string // file name
}

// start starts a program, which is killed when the test ends.
func start(t *testing.T, path string, args ...string) *program {
	t.Helper()
	p := &program{t, exec.CommandContext(t.Context(), path, args...), filepath.Join(t.TempDir(), "output")}
	out, err := os.Create(p.output)
	require.NoError(t, err)
	defer out.Close()
	p.cmd.Stdout, p.cmd.Stderr = out, t.Output()
	p.cmd.WaitDelay = time.Second
	require.NoError(t, p.cmd.Start())
	t.Cleanup(func() { _ = p.cmd.Wait() }) // killed by the context
	return p
}

// lines returns the complete lines printed so far.
func (p *program) lines() []string {
	p.t.Helper()
	text, err := os.ReadFile(p.output)
	require.NoError(p.t, err)
	lines := strings.Split(string(text), "\n")
	return lines[:len(lines)-1]
}

func (p *program) signal(s os.Signal) {
	p.t.Helper()
	require.NoError(p.t, p.cmd.Process.Signal(s))
}

func await(t *testing.T, what string, cond func() bool) {
	t.Helper()
	for end := time.Now().Add(awaitTimeout); !cond(); time.Sleep(20 * time.Millisecond) {
		require.True(t, time.Now().Before(end), "timed out waiting until: %s", what)
	}
}
