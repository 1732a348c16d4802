// Command local runs a cluster on this machine. The monitors and nodes are child processes and exit with it.
//
// It only compiles the other binaries and then execs deploy/local/launcher, which parses the flags and runs the
// cluster. It has few imports so that go run starts it quickly.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"syscall"
	"time"

	"understudy.example/deploy/internal/build"
)

// noticeDelay is longer than a build takes when nothing has changed.
const noticeDelay = 2 * time.Second

func main() {
	runtime.LockOSThread() // exitWithGoRun applies to this thread, and survives exec
	err := exitWithGoRun()
	if err == nil {
		err = launch()
	}
	fmt.Fprintln(os.Stderr, "local: "+err.Error())
	os.Exit(1)
}

// launch builds the binaries and execs the launcher. It returns only on error.
func launch() error {
	programs := []string{"./deploy/local/launcher", "./monitor", "./appnode", "./client"}

	notice := time.AfterFunc(noticeDelay, func() {
		fmt.Fprintln(os.Stderr, "compiling: the first start takes one to three minutes")
	})
	dir, err := build.Programs(context.Background(), programs...)
	notice.Stop()
	if err != nil {
		return err
	}
	// Messages suggest commands as "understudy COMMAND".
	if err := os.Symlink("client", filepath.Join(dir, "understudy")); err != nil && !errors.Is(err, os.ErrExist) {
		return fmt.Errorf("link the client: %w", err)
	}
	launcher := filepath.Join(dir, filepath.Base(programs[0]))
	if err := syscall.Exec(launcher, append([]string{launcher}, os.Args[1:]...), os.Environ()); err != nil {
		return fmt.Errorf("start the launcher: %w", err)
	}
	return nil
}
