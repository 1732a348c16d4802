//go:build linux

package isolate

import (
	"context"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
	"golang.org/x/sys/unix"
)

// errUnavailable explains why the tests are not isolated, or is nil if they are.
var errUnavailable error

// parentNSVariable is the environment variable that makes the test binary run childMain. Its value is the parent's
// network namespace.
const parentNSVariable = "OUTSIDE_IS"

func TestMain(m *testing.M) {
	if parentNS := os.Getenv(parentNSVariable); parentNS != "" {
		os.Exit(childMain(parentNS))
	}
	os.Exit(Main(true, func(err error) int {
		errUnavailable = err
		return m.Run()
	}))
}

// childMain calls Main and returns an exit code that indicates whether the process was isolated.
func childMain(parentNS string) int {
	enabled := os.Getenv("WANTED") != ""
	return Main(enabled, func(err error) int {
		currentNS, _ := currentNetNS() // "" matches no namespace
		switch {
		case err == nil && os.Getenv("INTERRUPT") != "":
			return interruptParent()
		case err == nil && currentNS != parentNS:
			return codeIsolated
		case err != nil && currentNS == parentNS:
			return codeAsBefore
		}
		return codeBroken
	})
}

// interruptParent returns once the parent has forwarded the interrupt.
func interruptParent() int {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	if err := syscall.Kill(os.Getppid(), syscall.SIGINT); err != nil {
		return codeBroken
	}
	<-ctx.Done()
	return codeInterrupted
}

const (
	codeIsolated = 10 + iota
	codeAsBefore
	codeInterrupted
	codeBroken
)

func run(t *testing.T, env ...string) int {
	t.Helper()
	parentNS, err := currentNetNS()
	require.NoError(t, err)
	cmd := exec.CommandContext(context.Background(), "/proc/self/exe")
	cmd.Env = append(append(os.Environ(), parentNSVariable+"="+parentNS), env...)
	cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
	var exit *exec.ExitError
	require.ErrorAs(t, cmd.Run(), &exit)
	return exit.ExitCode()
}

func requireNamespaces(t *testing.T) {
	t.Helper()
	if errUnavailable != nil {
		t.Skipf("there are no namespaces for this test: %v", errUnavailable)
	}
}

func TestIsolation_EntersNewNamespace(t *testing.T) {
	requireNamespaces(t)
	require.Equal(t, codeIsolated, run(t, "WANTED=1"))
}

func TestIsolation_LetsChildCleanUpAfterInterrupt(t *testing.T) {
	requireNamespaces(t)
	require.Equal(t, codeInterrupted, run(t, "WANTED=1", "INTERRUPT=1"))
}

func TestIsolation_CanBeDisabled(t *testing.T) {
	require.Equal(t, codeAsBefore, run(t))
}

func TestIsolation_DetectsUnchangedNamespace(t *testing.T) {
	parentNS, err := currentNetNS()
	require.NoError(t, err)
	require.Equal(t, codeAsBefore, run(t, "WANTED=1", parentNSEnv+"="+parentNS))
}

func TestIsolation_BringsLoopbackUp(t *testing.T) {
	requireNamespaces(t)
	require.NotContains(t, os.Environ(), parentNSEnv)
	flags, err := os.ReadFile("/sys/class/net/lo/flags")
	if err == nil && len(flags) > 0 { // sysfs may still show the old network
		t.Logf("lo: %s", flags)
	}
	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	require.NoError(t, err)
	defer func() { require.NoError(t, unix.Close(fd)) }()
	require.NoError(t, unix.Connect(fd, &unix.SockaddrInet4{Port: 9, Addr: [4]byte{127, 0, 0, 1}}))
}

func TestMount_EnforcesSize(t *testing.T) {
	requireNamespaces(t)
	dir := t.TempDir()
	file := filepath.Join(dir, "before")
	require.NoError(t, os.WriteFile(file, []byte("x"), 0o600))
	require.NoError(t, Mount(dir, 1<<20))
	require.NoFileExists(t, file)
	big := filepath.Join(dir, "big")
	require.ErrorIs(t, os.WriteFile(big, make([]byte, 2<<20), 0o600), syscall.ENOSPC)
	require.NoError(t, os.Remove(big))
	require.NoError(t, os.WriteFile(big, make([]byte, 1<<19), 0o600))
	require.NoError(t, Unmount(dir))
	require.FileExists(t, file)
	require.ErrorContains(t, Mount(filepath.Join(dir, "nowhere"), 1<<20), "nowhere")
	require.ErrorContains(t, Unmount(dir), dir)
}
