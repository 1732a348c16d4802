package program

import (
	"errors"
	"fmt"
	"os"
	"syscall"
	"time"

	"github.com/prometheus/procfs"
	"golang.org/x/sys/unix"
)

// killInterval is the interval between rounds of SIGKILL. One round is not enough, because a process may fork during
// it.
const killInterval = 20 * time.Millisecond

// becomeSubreaper makes this process adopt its orphaned descendants. It fails if /proc cannot be used to find them.
func becomeSubreaper() error {
	// If /proc belongs to another PID namespace, its PIDs would refer to the wrong processes here.
	if self, err := procfs.Self(); err != nil || self.PID != os.Getpid() {
		return errors.New("cannot track the command's processes: mount /proc for this PID namespace")
	}
	if err := unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0); err != nil {
		return fmt.Errorf("become child subreaper: %w", err)
	}
	return nil
}

// signalDescendants sends a signal to all descendants of this process, parents first.
func signalDescendants(s syscall.Signal) {
	children := map[int][]int{}
	processes, _ := procfs.AllProcs() // becomeSubreaper has checked /proc.
	for _, process := range processes {
		if stat, err := process.Stat(); err == nil { // Otherwise it has exited.
			children[stat.PPID] = append(children[stat.PPID], stat.PID)
		}
	}

	queue := children[os.Getpid()]
	for len(queue) > 0 {
		pid := queue[0]
		_ = syscall.Kill(pid, s) // the process may already have exited
		queue = append(queue[1:], children[pid]...)
	}
}

// reapChildren calls onExit for each exited child and reports whether any children remain. It does not block.
func reapChildren(onExit func(pid int, status syscall.WaitStatus)) (hasChildren bool) {
	for {
		var status syscall.WaitStatus
		switch pid, err := syscall.Wait4(-1, &status, syscall.WNOHANG|syscall.WALL, nil); {
		case errors.Is(err, syscall.ECHILD):
			return false
		case pid <= 0:
			return true
		default:
			onExit(pid, status)
		}
	}
}

// killDescendants kills a subreaper's descendants and returns once none remain.
func killDescendants() {
	for reapChildren(func(int, syscall.WaitStatus) {}) {
		signalDescendants(syscall.SIGKILL)
		time.Sleep(killInterval)
	}
}
