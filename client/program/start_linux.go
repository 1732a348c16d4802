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

// The caller sends orders to the keeper through a socket. Each is a line with a word and a number. The keeper
// sends one byte when its work is done. Its exit code cannot tell that: the runtime exits with 2 at a fatal error.
const (
	orderKillAt    = "kill-at"   // a time of [uptime]
	orderTerminate = "terminate" // the number does not count
	orderSignal    = "signal"    // for the first process
	// orderTimeout bounds the sending. The socket fills only if the keeper is stopped.
	orderTimeout = time.Second
)

// uptimeAt reads the uptime first: a pause in between then makes the deadline earlier, not later.
func uptimeAt(t time.Time) int64 { return int64(uptime() + min(time.Until(t), math.MaxInt64/2)) }

// kept is a run with a keeper.
type kept struct {
	orders *os.File
	done   chan int
}

// Start is a [Start]. Without Detach the caller becomes a subreaper: if the keeper fails, the caller
// kills all its own descendants.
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
	in, orders := os.NewFile(uintptr(ends[0]), "orders"), os.NewFile(uintptr(ends[1]), "orders")
	defer in.Close()
	// This path is valid even after an upgrade has replaced the file.
	keeper := exec.CommandContext(context.Background(), "/proc/self/exe")
	keeper.Args = append([]string{keeperName, strconv.FormatInt(uptimeAt(deadline), 10), strconv.FormatBool(c.Detach)}, c.Args...)
	keeper.Env, keeper.ExtraFiles = append(os.Environ(), env...), []*os.File{in}
	if c.Stdin != nil {
		keeper.Stdin = c.Stdin
	}
	if c.Stdout != nil {
		keeper.Stdout = c.Stdout
	}
	if c.Stderr != nil {
		keeper.Stderr = c.Stderr
	}
	if err := keeper.Start(); err != nil {
		orders.Close()
		return nil, fmt.Errorf("start %s: %w", c.Args[0], err)
	}
	k := &kept{orders: orders, done: make(chan int, 1)}
	go k.wait(keeper, c) // Done waits for it
	return k, nil
}

// wait passes signals on until the keeper has ended.
func (k *kept) wait(keeper *exec.Cmd, c Command) {
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		_ = keeper.Wait() // its state tells
	}()
	for {
		select {
		case s := <-c.Signals:
			if number, ok := s.(syscall.Signal); ok && !fromTerminal(number) {
				k.order(orderSignal, int64(number))
			}
		case <-ended:
			code := keeper.ProcessState.ExitCode()
			if n, _ := k.orders.Read(make([]byte, 1)); n == 0 || code < 0 { // the other end is closed, so this does not wait
				code = exitSignal + int(syscall.SIGKILL)
				// Not after each run: a shell may have left the caller children, such as the reader of its output.
				if !c.Detach {
					killAll()
				}
			}
			k.orders.Close()
			k.done <- code
			return
		}
	}
}

// fromTerminal reports whether a signal probably is from a key such as Ctrl-C. The command then has it
// already, and many programs take a second one as an order to end without cleaning up.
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

// order ignores errors: a keeper that gets no order keeps its deadline, or has ended.
func (k *kept) order(word string, number int64) {
	_ = k.orders.SetWriteDeadline(time.Now().Add(orderTimeout))
	_, _ = fmt.Fprintln(k.orders, word, number)
}

func (k *kept) Terminate()                { k.order(orderTerminate, 0) }
func (k *kept) KillAt(deadline time.Time) { k.order(orderKillAt, uptimeAt(deadline)) }
func (k *kept) Done() <-chan int          { return k.done }
