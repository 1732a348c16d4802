package program

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"os/signal"
	"runtime"
	"strconv"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// clockCheckInterval bounds each wait of the keeper. Go's timers stand still while the machine is suspended, so one
// long timer would miss the deadline.
const clockCheckInterval = 100 * time.Millisecond

// controlFD is the keeper's file descriptor of the socket to the caller.
const controlFD = 3

// The caller sends orders through the socket. Each is a line with one of these words and a number.
const (
	msgKillAt    = "kill-at"   // Replace the deadline. The number is an [uptime] in nanoseconds.
	msgTerminate = "terminate" // Send SIGTERM to all processes. The number is ignored.
	msgSignal    = "signal"    // Send the signal with this number to the command's first process.
)

type message struct {
	word   string
	number int64
}

// shim is the state of the process that stands between the caller and the command:
//
//	caller (understudy lock) ── orders ──▶ keeper ──▶ command's first process ──▶ its descendants
//
// The problem: a command that runs under a lock must be gone before the lock's lease ends, or two machines run it at
// once. That must hold for every process that the command has started, whatever happens to the caller.
//
// The invariant: the keeper always has a deadline, at which it sends SIGKILL to all its descendants until none is
// left. The caller can postpone the deadline, but need not do anything to enforce it. The keeper exits only when it
// has no descendant left, and writes one byte to the caller first. That byte proves that the command is gone. There is
// one exception: with detach, if the first process ends before any SIGTERM, the keeper exits and leaves the others
// running.
//
// The simpler ways fail. A timer in the caller does not fire if the caller is killed or stopped, as by Ctrl-Z.
// Pdeathsig alone reaches only the first process, and does nothing for a stopped caller. A signal to a process group
// misses daemons, which call setsid. So the keeper is a process of its own, outside the caller's process group. It is
// also a subreaper: orphans become its children instead of init's, and it finds them all in /proc.
//
// If the first process ends by itself or the caller dies, the remaining processes get SIGTERM, and SIGKILL after at
// most [GracePeriod]. If the caller has ordered the SIGTERM, only the caller's deadline applies. The keeper notices
// the caller's death when the socket closes. If the keeper itself dies, Pdeathsig kills the first process. Without
// detach the caller is a subreaper too, and kills the rest. The keeper cannot end processes of other users, or those
// that a daemon starts on the command's behalf.
//
// There are no locks. The main goroutine owns this struct, and is the only one that reaps children and sends signals.
// So commandPID cannot be reused for another process while it is set. A second goroutine only reads orders from the
// socket into a channel.
//
// "The command lock" in docs/reference.md has the user's view.
type shim struct {
	commandPID    int           // the command's first process; 0 once it is reaped
	exitCode      int           // of the first process, once it is reaped
	deadline      time.Duration // the uptime at which all processes get SIGKILL
	deadlineFinal bool          // an order can no longer postpone the deadline
	detach        bool          // exit with the first process, and leave the others running
	terminated    bool          // SIGTERM has been sent
}

// ShimMain is the main function of a keeper. It returns the exit code of the command.
func ShimMain(args []string) int {
	caller := os.NewFile(controlFD, "control")
	code := runShim(args, caller)
	// One byte tells the caller that the work is done. The exit code cannot, because the runtime exits with 2 at a
	// fatal error, and so may a command. The write is not deferred, because a panic must not send the byte. It fails
	// only if the caller is gone.
	_, _ = caller.Write([]byte{0})
	return code
}

// runShim starts the command, and supervises it until no process is left to wait for. It returns the exit code.
func runShim(args []string, caller io.Reader) int {
	// The kernel sends Pdeathsig when the thread that started the command ends, so that thread must stay.
	runtime.LockOSThread()
	childEnded := make(chan os.Signal, 1)
	signal.Notify(childEnded, syscall.SIGCHLD)
	// The keeper must survive these signals. It catches and drops them, because the command would inherit
	// signal.Ignore.
	signal.Notify(make(chan os.Signal, 1), ForwardedSignals()...)

	s, err := startCommand(args[1:])
	if err != nil {
		fmt.Fprintln(os.Stderr, "understudy:", err)
		return ExitCannotRun
	}
	control := make(chan message)
	go readMessages(caller, control) // This goroutine ends with the process.
	for s.reap() {
		wait := min(s.deadline-uptime(), clockCheckInterval)
		if wait <= 0 {
			s.detach = false
			s.deadlineFinal = true
			signalDescendants(syscall.SIGKILL)
			wait = killInterval
		}
		select {
		case <-childEnded:
		case <-time.After(wait):
		case msg, open := <-control:
			if open {
				s.apply(msg)
			} else { // The caller has died.
				control = nil
				s.beginGracePeriod()
			}
		}
	}
	return s.exitCode
}

// startCommand starts the command's first process. args are those that [Command.Start] has written: the deadline,
// "true" or "false" for detach, and then the command.
func startCommand(args []string) (*shim, error) {
	if len(args) < 3 {
		return nil, errors.New(shimName + " is internal to lock and node on-role")
	}
	deadline, _ := strconv.ParseInt(args[0], 10, 64) // A text that is no number gives 0, which has passed.
	if time.Duration(deadline) <= uptime() {
		return nil, fmt.Errorf("%s was not started: deadline already passed", args[2])
	}
	if err := becomeSubreaper(); err != nil {
		return nil, err
	}
	syscall.CloseOnExec(controlFD)
	cmd := exec.CommandContext(context.Background(), args[2], args[3:]...)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = os.Stdin, os.Stdout, os.Stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	// The command runs in the caller's process group, so that it can use the terminal. The keeper leaves that group,
	// because it must go on when the group is stopped or killed. The id 0 stands for a group outside this PID
	// namespace. The command could not join such a group, so the keeper stays in it.
	group := syscall.Getpgrp()
	if group != 0 && syscall.Setpgid(0, 0) == nil {
		cmd.SysProcAttr.Setpgid, cmd.SysProcAttr.Pgid = true, group
	}
	if err := cmd.Start(); err != nil {
		// Rejoin the group, because a terminal may stop a background process that prints the error.
		_ = syscall.Setpgid(0, group)
		if errors.Is(err, syscall.ENOEXEC) || errors.Is(err, syscall.ENOENT) {
			err = fmt.Errorf("%w: a script must begin with #! and the path of its interpreter", err)
		}
		return nil, err
	}
	return &shim{commandPID: cmd.Process.Pid, deadline: time.Duration(deadline), detach: args[1] == "true"}, nil
}

// readMessages passes the caller's orders to the channel, and closes the channel when the socket closes or a line is
// malformed.
func readMessages(caller io.Reader, control chan<- message) {
	defer close(control)
	in := bufio.NewReader(caller)
	for {
		var msg message
		if _, err := fmt.Fscanln(in, &msg.word, &msg.number); err != nil {
			return
		}
		control <- msg
	}
}

// apply carries out an order of the caller.
func (s *shim) apply(msg message) {
	switch at := time.Duration(msg.number); {
	case msg.word == msgKillAt && (!s.deadlineFinal || at < s.deadline):
		s.deadline = at
	case msg.word == msgTerminate:
		s.terminate()
	case msg.word == msgSignal && s.commandPID != 0:
		// The process is not reaped yet, so its id cannot belong to another one.
		_ = syscall.Kill(s.commandPID, syscall.Signal(msg.number))
	}
}

// reap collects the children that have exited, and reports whether the keeper must go on waiting. If the first
// process has ended by itself and left others, reap begins to end them.
func (s *shim) reap() bool {
	left := reapChildren(func(pid int, status syscall.WaitStatus) {
		if pid == s.commandPID {
			s.commandPID, s.exitCode = 0, exitCode(status)
		}
	})
	if !left || (s.commandPID == 0 && s.detach) {
		return false
	}
	if s.commandPID == 0 && !s.terminated {
		s.beginGracePeriod()
	}
	return true
}

// terminate sends SIGTERM to all processes, once. From then on the keeper waits for all of them, even with detach.
func (s *shim) terminate() {
	if !s.terminated {
		s.terminated = true
		s.detach = false
		signalDescendants(syscall.SIGTERM)
	}
}

// beginGracePeriod terminates all processes, and leaves them at most [GracePeriod] until SIGKILL.
func (s *shim) beginGracePeriod() {
	s.deadline = min(s.deadline, uptime()+GracePeriod)
	s.deadlineFinal = true
	s.terminate()
}

// exitCode returns the exit code that a shell would report for a process.
func exitCode(status syscall.WaitStatus) int {
	if status.Signaled() {
		return exitSignal + int(status.Signal())
	}
	return status.ExitStatus()
}

// uptime reads the clock for deadlines, which the caller and the keeper have in common. Unlike the monotonic clock of
// package time, it goes on while the machine is suspended, as the lease does on another machine.
func uptime() time.Duration {
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_BOOTTIME, &now) // Every kernel that Go runs on has this clock.
	return time.Duration(now.Nano())
}
