package main

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"strconv"
	"syscall"
)

// exitWithGoRun asks the kernel to terminate this process when its parent, the go command, exits. go run does not
// forward SIGTERM and would otherwise orphan the cluster.
func exitWithGoRun() error {
	parent := os.Getppid()
	comm, err := os.ReadFile("/proc/" + strconv.Itoa(parent) + "/comm")
	if err != nil || string(bytes.TrimSpace(comm)) != "go" {
		return nil // other parents signal this process directly
	}
	if _, _, errno := syscall.RawSyscall(syscall.SYS_PRCTL, syscall.PR_SET_PDEATHSIG, uintptr(syscall.SIGTERM), 0); errno != 0 {
		return fmt.Errorf("set parent-death signal: %w", errno)
	}
	if os.Getppid() != parent {
		return errors.New("go run has already exited")
	}
	return nil
}
