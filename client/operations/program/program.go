// Package program runs a command whose processes must not outlive a deadline or their caller. It is used by lock and
// node on-role, and works only on Linux.
//
// [Command.Start] starts the command and returns a [Run]. The command is supervised by a shim, a second instance of the
// caller's executable, so the caller's main function must check [IsShim] first.
//
// Start with shim_linux.go, which explains why the shim is needed. start_linux.go is the caller's side.
//
// The package may import pkg, but none of the CLI's other packages.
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

// GracePeriod is the delay between SIGTERM and SIGKILL for processes that remain after the command or its caller exits.
const GracePeriod = 2 * time.Second

// Exit codes with the same meaning as in a shell.
const (
	ExitCannotRun = 126
	ExitNotFound  = 127
	exitSignal    = 128 // plus the number of the terminating signal
)

var errUnsupported = errors.New("requires Linux: other systems cannot track and terminate all of a command's processes")

// Run is a started command. Its methods are safe for concurrent use, even after the command has exited.
type Run interface {
	// Terminate sends SIGTERM to all processes of the command. Only the first call has an effect.
	Terminate()
	// KillAt sets the deadline at which all the command's processes get SIGKILL. Once the shim has started terminating
	// them on its own, the deadline can only move earlier.
	KillAt(deadline time.Time)
	// Done delivers the main process's exit code once, after all processes have exited. With [Command.Detach], other
	// processes may still be running.
	Done() <-chan int
}

// Start starts a command whose processes get SIGKILL at deadline. env lists additional environment variables as
// NAME=value. [Command.Start] is the real implementation; tests that use virtual time supply their own.
type Start func(deadline time.Time, env ...string) (Run, error)

// Command describes a program to run, with its arguments and streams.
type Command struct {
	Args                  []string // Args[0] is looked up in PATH
	Stdin, Stdout, Stderr *os.File // nil means /dev/null
	// Signals are forwarded to the command's main process.
	Signals <-chan os.Signal
	// Detach leaves background processes, such as a server, running when the command exits on its own. By default they
	// are terminated.
	Detach bool
}

// ForwardedSignals returns the signals that a caller should forward to the command. Signals that the caller ignores, as
// under nohup, are omitted so that the command ignores them too.
func ForwardedSignals() []os.Signal {
	all := []os.Signal{
		syscall.SIGHUP, syscall.SIGINT, syscall.SIGQUIT, syscall.SIGTERM, syscall.SIGUSR1, syscall.SIGUSR2,
	}
	return slices.DeleteFunc(all, signal.Ignored)
}

// ExitError is an error that carries the exit code for the caller's process.
type ExitError struct {
	Code int
	// Reason is the message for the user. It is empty if Code is the command's own exit code.
	Reason string
}

// Error implements error.
func (e *ExitError) Error() string { return e.Reason }

// Check returns an [ExitError] if the program is not found or not executable. On systems other than Linux it always
// returns an error.
func (c Command) Check() error {
	if runtime.GOOS != "linux" {
		return errUnsupported
	}
	_, err := exec.LookPath(c.Args[0])
	switch {
	case err == nil:
		return nil
	case errors.Is(err, exec.ErrNotFound), errors.Is(err, exec.ErrDot):
		return &ExitError{ExitNotFound, fmt.Sprintf("command %q not found in PATH: specify its path. "+
			"For a shell command, use -- sh -c 'LINE'", c.Args[0])}
	case errors.Is(err, fs.ErrNotExist):
		return &ExitError{ExitNotFound, fmt.Sprintf("file %q not found: check the command's path", c.Args[0])}
	}
	return &ExitError{ExitCannotRun, fmt.Sprintf("%q cannot be run (%v): "+
		"it must be a file executable by this user", c.Args[0], errors.Unwrap(err))}
}

// shimName is the shim's os.Args[0].
const shimName = "understudy-keeper"

// IsShim reports whether a process with these arguments was started as a shim. If so, its main function must exit with
// the result of [ShimMain].
func IsShim(args []string) bool { return args[0] == shimName }
