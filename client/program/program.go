// Package program runs a command whose processes must not outlive a deadline or their caller.
//
// A keeper stands between the caller and the command: a second process of the caller's executable.
// The caller alone would not do: if it is killed or stopped, nothing ends the command. A signal to a
// process group would not do either: it misses processes that have called setsid. The keeper is a
// subreaper, so all processes of the command stay its descendants.
package program

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"os/signal"
	"runtime"
	"slices"
	"syscall"
	"time"
)

// Grace is the time between SIGTERM and SIGKILL for processes that are left when the command or its
// caller has ended.
const Grace = 2 * time.Second

// Exit codes, as a shell has them.
const (
	ExitCannotRun = 126
	ExitNotFound  = 127
	exitSignal    = 128 // plus the number of the signal that ended the command
)

var errUnsupported = errors.New("this needs Linux: elsewhere not all processes of a command can be found and ended")

// Run is a command that was started. Its methods may be called concurrently, also after its end.
type Run interface {
	// Terminate sends SIGTERM to all its processes.
	Terminate()
	// KillAt replaces the deadline, at which all its processes get SIGKILL.
	KillAt(deadline time.Time)
	// Done delivers the exit code once, after the end of the processes.
	Done() <-chan int
}

// Start starts a run with a deadline, and with more variables for its environment, each NAME=value.
// Simulations have their own in place of [Command.Start].
type Start func(deadline time.Time, env ...string) (Run, error)

// Command is what is run.
type Command struct {
	Args                  []string // with the name of the program, which is looked up in PATH
	Stdin, Stdout, Stderr *os.File // nil: /dev/null
	// Signals are passed on to the command's first process.
	Signals <-chan os.Signal
	// Detach lets processes go on that are left when the command ends by itself, such as a server that
	// it has started.
	Detach bool
}

// Forwarded returns the signals that a caller should pass on. Those that it ignores, as under nohup,
// are left out: the command then ignores them, too.
func Forwarded() []os.Signal {
	all := []os.Signal{syscall.SIGHUP, syscall.SIGINT, syscall.SIGQUIT, syscall.SIGTERM, syscall.SIGUSR1, syscall.SIGUSR2}
	return slices.DeleteFunc(all, signal.Ignored)
}

// ExitError ends the caller with an exit code.
type ExitError struct {
	Code int
	Why  string // empty: the command has ended with this code, and nothing is to be added
}

// Error implements error.
func (e *ExitError) Error() string { return e.Why }

// Check returns an [ExitError] if the command cannot be started.
func (c Command) Check() error {
	if runtime.GOOS != "linux" {
		return errUnsupported
	}
	_, err := exec.LookPath(c.Args[0])
	switch {
	case err == nil:
		return nil
	case errors.Is(err, exec.ErrNotFound), errors.Is(err, exec.ErrDot):
		return &ExitError{ExitNotFound, fmt.Sprintf("there is no command %q in PATH: give its path. For a line of the shell, write -- sh -c 'LINE'", c.Args[0])}
	case errors.Is(err, fs.ErrNotExist):
		return &ExitError{ExitNotFound, fmt.Sprintf("there is no file %q: check the path of the command", c.Args[0])}
	}
	return &ExitError{ExitCannotRun, fmt.Sprintf("%q cannot be run (%v): it must be a file that this user may execute", c.Args[0], errors.Unwrap(err))}
}

// keeperName is the first argument of a keeper.
const keeperName = "understudy-keeper"

// IsKeeper reports whether a process with these arguments was started as a keeper. Its main function
// must then exit with the result of [Keep].
func IsKeeper(args []string) bool { return args[0] == keeperName }
