package program

import (
	"bufio"
	"io"
	"math"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

// These tests must not run in parallel, because the death of a shim makes this process kill all its descendants.
func TestMain(m *testing.M) {
	if IsShim(os.Args) {
		os.Exit(ShimMain(os.Args))
	}
	os.Exit(m.Run())
}

// sigtermIgnoringDaemon starts an orphaned process in its own session that survives SIGTERM.
const sigtermIgnoringDaemon = `(setsid sh -c 'trap "echo term" TERM; echo $$; while :; do sleep 60 & wait; done' &); `

// script is a running shell script.
type script struct {
	Run
	t       *testing.T
	in      io.Closer
	out     *bufio.Reader
	signals chan os.Signal
}

func start(t *testing.T, detach bool, text string) script {
	stdin, in, err := os.Pipe()
	require.NoError(t, err)
	out, stdout, err := os.Pipe()
	require.NoError(t, err)
	require.NoError(t, out.SetDeadline(time.Now().Add(30*time.Second)))
	s := script{t: t, in: in, out: bufio.NewReader(out), signals: make(chan os.Signal)}
	c := Command{Args: []string{"sh", "-c", text}, Stdin: stdin, Stdout: stdout, Signals: s.signals, Detach: detach}
	s.Run, err = c.Start(time.Now().Add(time.Minute), "GIVEN=yes")
	require.NoError(t, err)
	stdin.Close()
	stdout.Close()
	t.Cleanup(func() { in.Close(); out.Close() })
	return s
}

func (s script) line() string {
	line, err := s.out.ReadString('\n')
	require.NoError(s.t, err)
	return strings.TrimSpace(line)
}

func (s script) pid() int {
	pid, err := strconv.Atoi(s.line())
	require.NoError(s.t, err)
	return pid
}

func requireGone(t *testing.T, pid int) { require.ErrorIs(t, syscall.Kill(pid, 0), syscall.ESRCH) }

func TestStart_PassesEnvironmentButNoExtraFiles(t *testing.T) {
	s := start(t, false, `echo $GIVEN; [ -e /proc/$$/fd/3 ] || exit 7`)
	require.Equal(t, "yes", s.line())
	require.Equal(t, 7, <-s.Done())
}

func TestRun_SignalsAllDescendants(t *testing.T) {
	s := start(t, false, sigtermIgnoringDaemon+"read x")
	pid := s.pid()
	s.Terminate()
	require.Equal(t, "term", s.line())
	require.Empty(t, s.Done())
	s.KillAt(time.Now())
	require.Equal(t, 128+15, <-s.Done())
	requireGone(t, pid)
}

func TestRun_KillsLeftoverProcesses(t *testing.T) {
	testsize.FullOnly(t)
	s := start(t, false, sigtermIgnoringDaemon+"read x; exit 0")
	pid := s.pid()
	s.in.Close()
	require.Equal(t, "term", s.line())
	s.KillAt(time.Now().Add(time.Hour)) // a renewal does not extend the grace period
	require.Zero(t, <-s.Done())
	requireGone(t, pid)
}

func TestRun_DetachedLeftoversSurvive(t *testing.T) {
	s := start(t, true, "sleep 60 & echo $!")
	pid := s.pid()
	require.Zero(t, <-s.Done())
	require.NoError(t, syscall.Kill(pid, syscall.SIGKILL))
}

func TestRun_SparesOtherChildrenOfCaller(t *testing.T) {
	other := start(t, false, "read x; exit 3")
	require.Zero(t, <-start(t, false, "true").Done())
	other.in.Close()
	require.Equal(t, 3, <-other.Done())
}

func TestRun_KillsContinuouslyForkingProcesses(t *testing.T) {
	s := start(t, false, `for i in 1 2; do (echo on; while :; do (setsid sleep 60 &); done) & done; wait`)
	s.line()
	s.line()
	s.KillAt(time.Now().Add(50 * time.Millisecond))
	require.Equal(t, 128+9, <-s.Done())
	_, err := s.out.ReadByte()
	require.ErrorIs(t, err, io.EOF, "no process holds the pipe open")
}

// On SIGABRT the Go runtime exits with a status code, as it does when it runs out of memory or threads.
func TestRun_CleansUpAfterShimFailure(t *testing.T) {
	for _, signal := range []syscall.Signal{syscall.SIGKILL, syscall.SIGABRT} {
		s := start(t, false, "echo $PPID; "+sigtermIgnoringDaemon+"read x")
		shim, pid := s.pid(), s.pid()
		require.NoError(t, syscall.Kill(shim, signal))
		code := <-s.Done()
		requireGone(t, pid)
		require.Equal(t, 128+9, code)
	}
}

func TestRun_ForwardsSignalsOnlyToCommand(t *testing.T) {
	s := start(t, false, `sleep 60 & trap 'kill -0 $! && exit 5' USR1; echo on; wait`)
	s.line()
	s.signals <- syscall.SIGUSR1
	require.Equal(t, 5, <-s.Done())
}

func TestStart_AcceptsMaximumDeadline(t *testing.T) {
	run, err := Command{Args: []string{"true"}}.Start(time.Now().Add(math.MaxInt64))
	require.NoError(t, err)
	require.Zero(t, <-run.Done())
}

func TestStart_ReportsCommandThatCannotRun(t *testing.T) {
	file := filepath.Join(t.TempDir(), "script")
	require.NoError(t, os.WriteFile(file, []byte("true\n"), 0o700))
	for want, c := range map[string]struct {
		program string
		left    time.Duration
	}{"must begin with #!": {file, time.Minute}, "deadline already passed": {"true", 0}} {
		stderrReader, stderr, err := os.Pipe()
		require.NoError(t, err)
		run, err := Command{Args: []string{c.program}, Stderr: stderr}.Start(time.Now().Add(c.left))
		require.NoError(t, err)
		require.Equal(t, ExitCannotRun, <-run.Done())
		stderr.Close()
		text, _ := io.ReadAll(stderrReader)
		stderrReader.Close()
		require.Contains(t, string(text), want)
	}
}
