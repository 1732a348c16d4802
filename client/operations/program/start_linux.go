package program

import (
	"context"
	"fmt"
	"math"
	"os"
	"os/exec"
	"strconv"
	"syscall"
	"time"

	"golang.org/x/sys/unix"

	"understudy.example/pkg/daemon"
)

// sendTimeout bounds the write of a control message. The socket fills up only if the shim is suspended.
const sendTimeout = time.Second

// uptimeAt converts t to [uptime] nanoseconds. It reads the uptime first, so that a pause between the two clock
// readings makes the deadline earlier rather than later.
func uptimeAt(t time.Time) int64 { return int64(daemon.Uptime() + min(time.Until(t), math.MaxInt64/2)) }

// shimRun implements [Run]. It holds the caller's end of the control socket to a [shim].
type shimRun struct {
	control *os.File
	done    chan int
}

// Start starts a shim, which starts the command. See the type [Start] for the parameters. If the shim cannot start the
// command, the run exits with [ExitCannotRun].
//
// Unless Detach is set, the calling process permanently becomes a subreaper. If the shim dies, the caller kills all its
// own descendants, including those unrelated to the command.
func (c Command) Start(deadline time.Time, env ...string) (Run, error) {
	if !c.Detach {
		if err := becomeSubreaper(); err != nil {
			return nil, err
		}
	}
	fds, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		return nil, fmt.Errorf("start %s: %w", c.Args[0], err)
	}
	shimEnd := os.NewFile(uintptr(fds[0]), "control")
	defer shimEnd.Close()
	control := os.NewFile(uintptr(fds[1]), "control")
	// This path stays valid even if an upgrade replaces the executable.
	shim := exec.CommandContext(context.Background(), "/proc/self/exe")
	shim.Args = []string{shimName, strconv.FormatInt(uptimeAt(deadline), 10), strconv.FormatBool(c.Detach)}
	shim.Args = append(shim.Args, c.Args...)
	shim.Env = append(os.Environ(), env...)
	shim.ExtraFiles = []*os.File{shimEnd} // becomes controlFD
	if c.Stdin != nil {
		shim.Stdin = c.Stdin
	}
	if c.Stdout != nil {
		shim.Stdout = c.Stdout
	}
	if c.Stderr != nil {
		shim.Stderr = c.Stderr
	}
	if err := shim.Start(); err != nil {
		control.Close()
		return nil, fmt.Errorf("start %s: %w", c.Args[0], err)
	}
	run := &shimRun{control: control, done: make(chan int, 1)}
	go run.wait(shim, c) // exits after delivering the exit code to Done
	return run, nil
}

// wait forwards signals until the shim exits, then delivers the exit code. If the shim died prematurely, wait reports
// the command as killed and, unless Detach is set, first kills the remaining processes.
func (r *shimRun) wait(shim *exec.Cmd, c Command) {
	exited := make(chan struct{})
	go func() {
		defer close(exited)
		_ = shim.Wait() // the outcome is in ProcessState
	}()
	for {
		select {
		case s := <-c.Signals:
			if number, ok := s.(syscall.Signal); ok && !fromTerminal(number) {
				r.send(msgSignal, int64(number))
			}
		case <-exited:
			code := shim.ProcessState.ExitCode()
			// A shim that finished normally has sent one byte. Its end is now closed, so this read cannot block.
			n, _ := r.control.Read(make([]byte, 1))
			if n == 0 || code < 0 {
				code = exitSignal + int(syscall.SIGKILL)
				// Not done after a normal exit, because the caller may have inherited other children from a shell, such
				// as the reader of its output.
				if !c.Detach {
					killDescendants()
				}
			}
			r.control.Close()
			r.done <- code
			return
		}
	}
}

// fromTerminal reports whether a signal probably came from the keyboard, as with Ctrl-C. The terminal has then already
// sent it to the command. It must not be forwarded, because many programs skip their cleanup on a second signal.
func fromTerminal(s syscall.Signal) bool {
	if s != syscall.SIGINT && s != syscall.SIGQUIT {
		return false
	}
	tty, err := os.Open("/dev/tty")
	if err != nil {
		return false
	}
	defer tty.Close()
	foreground, err := unix.IoctlGetUint32(int(tty.Fd()), unix.TIOCGPGRP)
	return err == nil && int(foreground) == syscall.Getpgrp()
}

// send sends a control message. Errors are ignored: a shim that misses one has either exited or still enforces its
// previous deadline.
func (r *shimRun) send(verb string, number int64) {
	_ = r.control.SetWriteDeadline(time.Now().Add(sendTimeout))
	_, _ = fmt.Fprintln(r.control, verb, number)
}

func (r *shimRun) Terminate()                { r.send(msgTerminate, 0) }
func (r *shimRun) KillAt(deadline time.Time) { r.send(msgKillAt, uptimeAt(deadline)) }
func (r *shimRun) Done() <-chan int          { return r.done }
