// Package program runs a command whose processes must not outlive a deadline or their caller. The client uses it for
// lock and node on-role. It works only on Linux.
//
// [Command.Start] starts the command and returns a [Run]. Between the caller and the command stands a keeper, which
// is a second process of the caller's executable. So the caller's main function must check [IsShim] first.
//
// Read shim_linux.go first: it explains why the keeper is needed. start_linux.go is the caller's side.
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

// GracePeriod is the time between SIGTERM and SIGKILL for processes that are left when the command or its
// caller has ended.
const GracePeriod = 2 * time.Second

// These exit codes have the same meaning as in a shell.
const (
	ExitCannotRun = 126
	ExitNotFound  = 127
	exitSignal    = 128 // plus the number of the signal that ended the command
)

var errUnsupported = errors.New("requires Linux: other systems cannot track and terminate all of a command's processes")

// Run is a command that was started. Its methods may be called concurrently, also after the command has ended.
type Run interface {
	// Terminate sends SIGTERM to all processes of the command. Only the first call has an effect.
	Terminate()
	// KillAt replaces the deadline, at which all processes of the command get SIGKILL. Once the keeper has begun to
	// end the processes on its own, the deadline can only become earlier.
	KillAt(deadline time.Time)
	// Done delivers the exit code of the command's first process once, after all processes have ended. With
	// [Command.Detach], processes that are left may still be running.
	Done() <-chan int
}

// Start starts a command whose processes get SIGKILL at the deadline. env has additional environment variables, each
// as NAME=value. [Command.Start] is the real implementation. Tests in virtual time have their own.
type Start func(deadline time.Time, env ...string) (Run, error)

// Command describes a program to run, with its arguments and streams.
type Command struct {
	Args                  []string // Args[0] is the program, which is looked up in PATH.
	Stdin, Stdout, Stderr *os.File // nil means /dev/null.
	// Signals are passed on to the command's first process.
	Signals <-chan os.Signal
	// Detach spares the processes that are left when the command ends by itself, such as a server that it has
	// started. Without Detach they are ended.
	Detach bool
}

// ForwardedSignals returns the signals that a caller should pass on to the command. It leaves out those that the
// caller ignores, as under nohup, so that the command ignores them too.
func ForwardedSignals() []os.Signal {
	all := []os.Signal{
		syscall.SIGHUP, syscall.SIGINT, syscall.SIGQUIT, syscall.SIGTERM, syscall.SIGUSR1, syscall.SIGUSR2,
	}
	return slices.DeleteFunc(all, signal.Ignored)
}

// ExitError is an error for which the caller should exit with a certain code.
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

// shimName is os.Args[0] of a keeper.
const shimName = "understudy-keeper"

// IsShim reports whether a process with these arguments was started as a keeper. Its main function
// must then exit with the result of [ShimMain].
func IsShim(args []string) bool { return args[0] == shimName }
