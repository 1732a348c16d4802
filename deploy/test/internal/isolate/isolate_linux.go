package isolate

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"runtime"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
)

// parentNSEnv is the environment variable that passes the parent's network namespace to the re-executed process.
const parentNSEnv = "ISOLATED_FROM"

// stopTimeout is how long the re-executed process may take to exit after an interrupt.
const stopTimeout = 30 * time.Second

func start(enabled bool, run func(unavailable error) int) int {
	parentNS, err := currentNetNS()
	from, isChild := os.LookupEnv(parentNSEnv)
	switch {
	case err != nil:
		return run(err)
	case !isChild && !enabled:
		return run(errors.New("isolation is disabled"))
	case !isChild:
		return reexec(parentNS, run)
	case from == parentNS:
		return run(fmt.Errorf("still in the parent's network namespace %s", parentNS))
	}
	if err := errors.Join(os.Unsetenv(parentNSEnv), enableLoopback(), hideInstallation()); err != nil {
		fmt.Fprintln(os.Stderr, err)
		return 1
	}
	return run(nil)
}

// currentNetNS returns the identity of the current network namespace.
func currentNetNS() (string, error) {
	name, err := os.Readlink("/proc/self/ns/net")
	if err != nil {
		return "", fmt.Errorf("this system has no network namespaces: %w", err)
	}
	return name, nil
}

// reexec re-executes this binary in new namespaces and waits for it to exit.
func reexec(parentNS string, run func(unavailable error) int) int {
	// The child is killed when the thread that started it exits.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()

	// Exiting on an interrupt would kill the child before it has stopped its own programs.
	interrupted, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	cmd := exec.CommandContext(interrupted, "/proc/self/exe", os.Args[1:]...)
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
	cmd.WaitDelay = stopTimeout

	cmd.Args[0] = os.Args[0]
	cmd.Env = append(os.Environ(), parentNSEnv+"="+parentNS)
	cmd.Stdin, cmd.Stdout, cmd.Stderr = os.Stdin, os.Stdout, os.Stderr
	cmd.SysProcAttr = namespaceAttr()
	if err := cmd.Start(); err != nil {
		stop()
		return run(fmt.Errorf("this system does not allow uid %d to create network and mount namespaces: %w", os.Getuid(), err))
	}
	if err := cmd.Wait(); err != nil && cmd.ProcessState.ExitCode() < 0 {
		fmt.Fprintln(os.Stderr, "the isolated tests ended with", err)
		return 1
	}
	return cmd.ProcessState.ExitCode()
}

// namespaceAttr places a child in new network and mount namespaces. A non-root user also needs a user namespace, in
// which it is mapped to root.
func namespaceAttr() *syscall.SysProcAttr {
	attr := &syscall.SysProcAttr{
		Pdeathsig:    syscall.SIGKILL,
		Unshareflags: syscall.CLONE_NEWNET | syscall.CLONE_NEWNS,
	}
	if os.Geteuid() != 0 {
		attr.Cloneflags = syscall.CLONE_NEWUSER
		attr.UidMappings = []syscall.SysProcIDMap{{HostID: os.Getuid(), Size: 1}}
		attr.GidMappings = []syscall.SysProcIDMap{{HostID: os.Getgid(), Size: 1}}
	}
	return attr
}

// enableLoopback brings up the loopback interface.
func enableLoopback() (err error) {
	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return fmt.Errorf("bring the loopback up: %w", err)
	}
	defer func() { err = errors.Join(err, unix.Close(fd)) }()
	request, err := unix.NewIfreq("lo")
	if err != nil {
		return err
	}
	request.SetUint16(unix.IFF_UP)
	if err := unix.IoctlIfreq(fd, unix.SIOCSIFFLAGS, request); err != nil {
		return fmt.Errorf("bring the loopback up: %w", err)
	}
	return nil
}

// hideInstallation covers the settings of an installed cluster, which the client would otherwise use.
func hideInstallation() error {
	err := mount("/etc/understudy", 1<<20)
	if errors.Is(err, os.ErrNotExist) {
		return nil
	}
	return err
}

func mount(dir string, bytes int64) error {
	if err := unix.Mount("tmpfs", dir, "tmpfs", 0, fmt.Sprintf("size=%d", bytes)); err != nil {
		return fmt.Errorf("mount a file system in memory at %s: %w", dir, err)
	}
	return nil
}

func unmount(dir string) error {
	if err := unix.Unmount(dir, 0); err != nil {
		return fmt.Errorf("unmount %s: %w", dir, err)
	}
	return nil
}
