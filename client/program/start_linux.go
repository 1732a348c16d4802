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
)

// sendTimeout bounds the sending of an order. The socket fills up only if the keeper is stopped.
const sendTimeout = time.Second

// uptimeAt converts a time to nanoseconds of [uptime]. It reads the uptime before the other clock. If the process is
// paused between the two readings, the deadline then becomes earlier and not later.
func uptimeAt(t time.Time) int64 { return int64(uptime() + min(time.Until(t), math.MaxInt64/2)) }

// shimRun implements [Run]. It is the caller's end of the socket to a [shim].
type shimRun struct {
	control *os.File
	done    chan int
}

// Start starts a keeper, which starts the command. See the type [Start] for the parameters. If the keeper cannot
// start the command, the run ends with [ExitCannotRun].
//
// Without Detach, the calling process becomes a subreaper for good. If the keeper dies, the caller kills all its own
// descendants, including those that do not belong to the command.
func (c Command) Start(deadline time.Time, env ...string) (Run, error) {
	if !c.Detach {
		if err := becomeSubreaper(); err != nil {
			return nil, err
		}
	}
	ends, err := unix.Socketpair(unix.AF_UNIX, unix.SOCK_STREAM|unix.SOCK_CLOEXEC|unix.SOCK_NONBLOCK, 0)
	if err != nil {
		return nil, fmt.Errorf("start %s: %w", c.Args[0], err)
	}
	shimEnd := os.NewFile(uintptr(ends[0]), "control")
	defer shimEnd.Close()
	control := os.NewFile(uintptr(ends[1]), "control")
	// This path is valid even after an upgrade has replaced the executable.
	shim := exec.CommandContext(context.Background(), "/proc/self/exe")
	shim.Args = []string{shimName, strconv.FormatInt(uptimeAt(deadline), 10), strconv.FormatBool(c.Detach)}
	shim.Args = append(shim.Args, c.Args...)
	shim.Env = append(os.Environ(), env...)
	shim.ExtraFiles = []*os.File{shimEnd} // The keeper finds it at controlFD.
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
	k := &shimRun{control: control, done: make(chan int, 1)}
	go k.wait(shim, c) // Its last step is to deliver the exit code to Done.
	return k, nil
}

// wait passes signals on until the keeper has ended, and then delivers the exit code. If the keeper died before its
// work was done, wait reports the command as killed. Without Detach it first kills the processes that are left.
func (k *shimRun) wait(shim *exec.Cmd, c Command) {
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		_ = shim.Wait() // ProcessState has the outcome.
	}()
	for {
		select {
		case s := <-c.Signals:
			if number, ok := s.(syscall.Signal); ok && !fromTerminal(number) {
				k.send(msgSignal, int64(number))
			}
		case <-ended:
			code := shim.ProcessState.ExitCode()
			// A keeper that has finished has sent one byte. Its end is closed now, so this read does not block.
			n, _ := k.control.Read(make([]byte, 1))
			if n == 0 || code < 0 {
				code = exitSignal + int(syscall.SIGKILL)
				// This is not done after a normal end. The caller may have inherited other children from a shell,
				// such as the reader of its output.
				if !c.Detach {
					killDescendants()
				}
			}
			k.control.Close()
			k.done <- code
			return
		}
	}
}

// fromTerminal reports whether a signal probably comes from a key such as Ctrl-C. The terminal has then sent it to
// the command too. It must not be passed on, because many programs exit without cleaning up at a second one.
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

// send sends an order to the keeper. It ignores errors: a keeper that misses an order has ended, or still enforces
// its previous deadline.
func (k *shimRun) send(word string, number int64) {
	_ = k.control.SetWriteDeadline(time.Now().Add(sendTimeout))
	_, _ = fmt.Fprintln(k.control, word, number)
}

func (k *shimRun) Terminate()                { k.send(msgTerminate, 0) }
func (k *shimRun) KillAt(deadline time.Time) { k.send(msgKillAt, uptimeAt(deadline)) }
func (k *shimRun) Done() <-chan int          { return k.done }
