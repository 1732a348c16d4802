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

// lookAgain bounds each wait of the keeper: timers stand still while the machine is suspended.
const lookAgain = 100 * time.Millisecond

// ordersFile is the descriptor of the socket to the caller.
const ordersFile = 3

type order struct {
	word   string
	number int64
}

// keeper is the state of the process between caller and command.
type keeper struct {
	first    int // the command's first process; 0: it has ended
	code     int // its exit code
	deadline time.Duration
	detach   bool
	ending   bool // all processes have got SIGTERM
	last     bool // the deadline can only become earlier
}

// Keep is the main function of a keeper. It returns the exit code of the command.
func Keep(args []string) int {
	caller := os.NewFile(ordersFile, "orders")
	code := keep(args, caller)
	_, _ = caller.Write([]byte{0}) // not deferred: a panic must not send it. The caller may have been killed
	return code
}

func keep(args []string, caller io.Reader) int {
	runtime.LockOSThread() // Pdeathsig is sent when the thread ends that started the command
	ended := make(chan os.Signal, 1)
	signal.Notify(ended, syscall.SIGCHLD)
	signal.Notify(make(chan os.Signal, 1), Forwarded()...) // not Ignore: the command would inherit that
	k, err := begin(args[1:])
	if err != nil {
		fmt.Fprintln(os.Stderr, "client:", err)
		return ExitCannotRun
	}
	orders := make(chan order)
	go readOrders(caller, orders) // it ends with the process
	for k.reap() {
		wait := min(k.deadline-uptime(), lookAgain)
		if wait <= 0 {
			k.detach, k.last, wait = false, true, killAgain
			signalAll(syscall.SIGKILL)
		}
		select {
		case <-ended:
		case <-time.After(wait):
		case o, open := <-orders:
			if k.obey(o); !open { // the caller was killed
				orders = nil
				k.end()
			}
		}
	}
	return k.code
}

// begin starts the command. The arguments are those that [Command.Start] has written.
func begin(args []string) (*keeper, error) {
	if len(args) < 3 {
		return nil, errors.New(keeperName + " is started by -lock and -on-role only")
	}
	deadline, _ := strconv.ParseInt(args[0], 10, 64) // 0 has passed
	if time.Duration(deadline) <= uptime() {
		return nil, fmt.Errorf("%s was not started: its time was over before", args[2])
	}
	if err := becomeSubreaper(); err != nil {
		return nil, err
	}
	syscall.CloseOnExec(ordersFile)
	cmd := exec.CommandContext(context.Background(), args[2], args[3:]...)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = os.Stdin, os.Stdout, os.Stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	// The command is in the caller's process group, so it can use the terminal. The keeper leaves that group:
	// it must go on when the group is stopped or killed. 0 is a group outside this namespace, with no way back.
	group := syscall.Getpgrp()
	if group != 0 && syscall.Setpgid(0, 0) == nil {
		cmd.SysProcAttr.Setpgid, cmd.SysProcAttr.Pgid = true, group
	}
	if err := cmd.Start(); err != nil {
		_ = syscall.Setpgid(0, group) // to print the error
		if errors.Is(err, syscall.ENOEXEC) || errors.Is(err, syscall.ENOENT) {
			err = fmt.Errorf("%w: a script must begin with #! and the path of its interpreter", err)
		}
		return nil, err
	}
	return &keeper{first: cmd.Process.Pid, deadline: time.Duration(deadline), detach: args[1] == "true"}, nil
}

func readOrders(caller io.Reader, orders chan<- order) {
	defer close(orders)
	for in := bufio.NewReader(caller); ; {
		var o order
		if _, err := fmt.Fscanln(in, &o.word, &o.number); err != nil {
			return
		}
		orders <- o
	}
}

func (k *keeper) obey(o order) {
	switch at := time.Duration(o.number); {
	case o.word == orderKillAt && (!k.last || at < k.deadline):
		k.deadline = at
	case o.word == orderTerminate:
		k.terminate()
	case o.word == orderSignal && k.first != 0:
		_ = syscall.Kill(k.first, syscall.Signal(o.number)) // it is not reaped yet, so the number is still its own
	}
}

// reap reports whether there are processes to wait for.
func (k *keeper) reap() bool {
	left := reap(func(pid int, status syscall.WaitStatus) {
		if pid == k.first {
			k.first, k.code = 0, exitCode(status)
		}
	})
	if !left || k.first == 0 && k.detach {
		return false
	}
	if k.first == 0 && !k.ending {
		k.end()
	}
	return true
}

func (k *keeper) terminate() {
	if !k.ending {
		k.ending, k.detach = true, false
		signalAll(syscall.SIGTERM)
	}
}

// end ends all processes within the grace.
func (k *keeper) end() {
	k.deadline, k.last = min(k.deadline, uptime()+Grace), true
	k.terminate()
}

func exitCode(status syscall.WaitStatus) int {
	if status.Signaled() {
		return exitSignal + int(status.Signal())
	}
	return status.ExitStatus()
}

// uptime is a clock that caller and keeper share. Unlike that of package time, it goes on while the
// machine is suspended.
func uptime() time.Duration {
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_BOOTTIME, &now) // every kernel that Go runs on has it
	return time.Duration(now.Nano())
}
