package program

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"strconv"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// killAgain is the pause between two rounds of SIGKILL. A process may have forked during the first.
const killAgain = 20 * time.Millisecond

// becomeSubreaper makes this process the parent of descendants whose own parent ends.
func becomeSubreaper() error {
	// In a namespace with the /proc of another one, the numbers there are those of other processes.
	if self, _ := os.Readlink("/proc/self"); self != strconv.Itoa(os.Getpid()) {
		return errors.New("/proc does not show this process, so those of the command could not be found: mount it")
	}
	if err := unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0); err != nil {
		return fmt.Errorf("become the parent of the command's orphans: %w", err)
	}
	return nil
}

// signalAll sends a signal to all descendants of this process, parents first.
func signalAll(s syscall.Signal) {
	children := map[int][]int{}
	entries, _ := os.ReadDir("/proc") // with an error, those that were read
	for _, e := range entries {
		if pid, err := strconv.Atoi(e.Name()); err == nil {
			parent := parentOf(pid)
			children[parent] = append(children[parent], pid)
		}
	}
	for next := children[os.Getpid()]; len(next) > 0; next = next[1:] {
		_ = syscall.Kill(next[0], s) // it may have ended
		next = append(next, children[next[0]]...)
	}
}

// parentOf returns 0 for a process that has ended.
func parentOf(pid int) int {
	stat, _ := os.ReadFile("/proc/" + strconv.Itoa(pid) + "/stat")
	fields := bytes.Fields(stat[bytes.LastIndexByte(stat, ')')+1:]) // the name before may have any bytes
	if len(fields) < 2 {
		return 0
	}
	parent, _ := strconv.Atoi(string(fields[1]))
	return parent
}

// reap collects the children that have ended, and reports whether any is left.
func reap(ended func(pid int, status syscall.WaitStatus)) (left bool) {
	for {
		var status syscall.WaitStatus
		switch pid, err := syscall.Wait4(-1, &status, syscall.WNOHANG|syscall.WALL, nil); {
		case errors.Is(err, syscall.ECHILD):
			return false
		case pid <= 0:
			return true
		default:
			ended(pid, status)
		}
	}
}

// killAll kills the descendants of a subreaper, and returns when none is left.
func killAll() {
	for reap(func(int, syscall.WaitStatus) {}) {
		signalAll(syscall.SIGKILL)
		time.Sleep(killAgain)
	}
}
