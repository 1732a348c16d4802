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

	"understudy.example/pkg/daemon"
)

// clockCheckInterval bounds each wait in the shim. Go timers do not advance while the machine is suspended, so a single
// long timer would miss the deadline.
const clockCheckInterval = 100 * time.Millisecond

// controlFD is the shim's file descriptor for the control socket.
const controlFD = 3

// Control messages from the caller. Each is a line containing one of these words and a number.
const (
	msgKillAt    = "kill-at"   // set the deadline; the number is an [uptime] in nanoseconds
	msgTerminate = "terminate" // send SIGTERM to all processes; the number is ignored
	msgSignal    = "signal"    // send the numbered signal to the command's main process
)

type message struct {
	verb string
	arg  int64
}

// shim holds the state of the supervisor process between the caller and the command:
//
//	caller (understudy lock) ── control socket ──▶ shim ──▶ command's main process ──▶ its descendants
//
// A command that runs under a lock must exit before the lease expires, or it could run on two machines concurrently.
// This must hold for every process the command has started, whatever happens to the caller.
//
// The invariant is that the shim always has a deadline, at which it sends SIGKILL to its descendants until none remain.
// The caller can extend the deadline but plays no part in enforcing it. The shim exits only when it has no descendants,
// and first writes one byte to the caller as proof that the command is gone. The exception is detach mode: if the main
// process exits before any SIGTERM, the shim exits and leaves the others running.
//
// Simpler approaches fail. A timer in the caller does not fire if the caller is killed or suspended, as by Ctrl-Z.
// Pdeathsig reaches only the main process and does nothing for a suspended caller. Signaling the process group misses
// daemons, which call setsid. The shim is therefore a separate process outside the caller's process group. It is also a
// subreaper, so orphans are reparented to it rather than to init, and it can find them all in /proc.
//
// If the main process exits or the caller dies, the remaining processes get SIGTERM, then SIGKILL within [GracePeriod].
// If the caller requested the SIGTERM, only the caller's deadline applies. The shim detects the caller's death by the
// socket closing. If the shim itself dies, Pdeathsig kills the main process and, unless detached, the caller, also a
// subreaper, kills the rest. The shim cannot kill other users' processes, or those that a daemon starts on the
// command's behalf.
//
// There are no locks. The main goroutine owns this struct and alone reaps children and sends signals, so commandPID
// cannot be recycled while it is set. A second goroutine only reads control messages into a channel.
//
// See client/README.md#lock-semantics for the user-facing behavior.
type shim struct {
	commandPID    int           // the command's main process; 0 once reaped
	exitCode      int           // exit code of the main process, once reaped
	deadline      time.Duration // the uptime at which all processes get SIGKILL
	deadlineFinal bool          // the deadline can no longer be extended
	detach        bool          // exit with the main process, leaving the others running
	terminated    bool          // SIGTERM has been sent
}

// ShimMain is the shim's main function. It returns the command's exit code.
func ShimMain(args []string) int {
	caller := os.NewFile(controlFD, "control")
	code := runShim(args, caller)
	// One byte tells the caller that the shim finished. The exit code cannot, because both a fatal runtime error and
	// the command may yield 2. The write is not deferred, since a panic must not send it. It fails only if the caller
	// is gone.
	_, _ = caller.Write([]byte{0})
	return code
}

// runShim starts the command, supervises it until no processes remain to wait for, and returns its exit code.
func runShim(args []string, caller io.Reader) int {
	// The kernel sends Pdeathsig when the thread that started the command exits, so that thread must stay alive.
	runtime.LockOSThread()
	sigchld := make(chan os.Signal, 1)
	signal.Notify(sigchld, syscall.SIGCHLD)
	// The shim must survive these signals. It catches and discards them because the command would inherit
	// signal.Ignore.
	signal.Notify(make(chan os.Signal, 1), ForwardedSignals()...)

	s, err := startCommand(args[1:])
	if err != nil {
		fmt.Fprintln(os.Stderr, "understudy:", err)
		return ExitCannotRun
	}
	control := make(chan message)
	go readMessages(caller, control) // runs until the process exits
	for s.reap() {
		wait := min(s.deadline-daemon.Uptime(), clockCheckInterval)
		if wait <= 0 {
			s.detach = false
			s.deadlineFinal = true
			signalDescendants(syscall.SIGKILL)
			wait = killInterval
		}
		select {
		case <-sigchld:
		case <-time.After(wait):
		case msg, ok := <-control:
			if ok {
				s.apply(msg)
			} else { // the caller died
				control = nil
				s.beginGracePeriod()
			}
		}
	}
	return s.exitCode
}

// startCommand starts the command's main process. args come from [Command.Start]: the deadline, "true" or "false" for
// detach, and the command.
func startCommand(args []string) (*shim, error) {
	if len(args) < 3 {
		return nil, errors.New(shimName + " is internal to lock and node on-role")
	}
	deadline, _ := strconv.ParseInt(args[0], 10, 64) // a parse error yields 0, which is in the past
	if time.Duration(deadline) <= daemon.Uptime() {
		return nil, fmt.Errorf("%s was not started: deadline already passed", args[2])
	}
	if err := becomeSubreaper(); err != nil {
		return nil, err
	}
	syscall.CloseOnExec(controlFD)
	cmd := exec.CommandContext(context.Background(), args[2], args[3:]...)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = os.Stdin, os.Stdout, os.Stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	// The command runs in the caller's process group so that it can use the terminal. The shim leaves that group
	// because it must keep running when the group is stopped or killed. ID 0 denotes a group outside this PID
	// namespace, which the command could not join, so in that case the shim stays in it.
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

// readMessages forwards the caller's messages to the channel, and closes it on EOF or a malformed line.
func readMessages(caller io.Reader, control chan<- message) {
	defer close(control)
	in := bufio.NewReader(caller)
	for {
		var msg message
		if _, err := fmt.Fscanln(in, &msg.verb, &msg.arg); err != nil {
			return
		}
		control <- msg
	}
}

// apply executes a control message.
func (s *shim) apply(msg message) {
	switch at := time.Duration(msg.arg); {
	case msg.verb == msgKillAt && (!s.deadlineFinal || at < s.deadline):
		s.deadline = at
	case msg.verb == msgTerminate:
		s.terminate()
	case msg.verb == msgSignal && s.commandPID != 0:
		// The process has not been reaped, so its PID cannot have been reused.
		_ = syscall.Kill(s.commandPID, syscall.Signal(msg.arg))
	}
}

// reap collects exited children and reports whether the shim must keep waiting. If the main process exited on its own
// and left others behind, reap starts terminating them.
func (s *shim) reap() bool {
	hasChildren := reapChildren(func(pid int, status syscall.WaitStatus) {
		if pid == s.commandPID {
			s.commandPID, s.exitCode = 0, exitCode(status)
		}
	})
	if !hasChildren || (s.commandPID == 0 && s.detach) {
		return false
	}
	if s.commandPID == 0 && !s.terminated {
		s.beginGracePeriod()
	}
	return true
}

// terminate sends SIGTERM to all processes, at most once. The shim then waits for all of them, even in detach mode.
func (s *shim) terminate() {
	if !s.terminated {
		s.terminated = true
		s.detach = false
		signalDescendants(syscall.SIGTERM)
	}
}

// beginGracePeriod terminates all processes and schedules SIGKILL within [GracePeriod].
func (s *shim) beginGracePeriod() {
	s.deadline = min(s.deadline, daemon.Uptime()+GracePeriod)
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
