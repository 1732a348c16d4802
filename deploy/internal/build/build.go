// Package build compiles this repository's binaries for deploy/local, packaging and tests. [Programs] builds the
// working tree, and [Commit] builds an earlier release.
//
// The package imports only the standard library, so that go run ./deploy/local prints its first line quickly even with
// a cold build cache.
package build

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
)

// Programs compiles the given main packages and returns the directory containing the binaries. Package paths are
// relative to the workspace root, such as "./monitor". The go command's output is written to standard error.
//
// Binaries are cached in .understudy/bin under the workspace root, so unchanged ones are not relinked. Concurrent
// calls, including calls from other processes, are serialized by a file lock.
func Programs(ctx context.Context, packages ...string) (dir string, err error) {
	root, err := workspace(ctx)
	if err != nil {
		return "", err
	}
	dir = filepath.Join(root, ".understudy", "bin")
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return "", fmt.Errorf("create binary directory: %w", err)
	}
	unlock, err := lock(filepath.Join(dir, ".lock"))
	if err != nil {
		return "", fmt.Errorf("lock binary directory: %w", err)
	}
	defer unlock()

	// Without -buildvcs=false, every commit would relink all binaries. Like go run, -w saves time by omitting DWARF.
	args := append([]string{"build", "-buildvcs=false", "-ldflags=-w", "-o", dir + string(filepath.Separator)}, packages...)
	cmd := exec.CommandContext(ctx, "go", args...)
	cmd.Dir = root
	cmd.Stderr = os.Stderr
	if err := cmd.Run(); err != nil {
		return "", fmt.Errorf("build %s: %w", strings.Join(packages, ", "), err)
	}
	return dir, nil
}

// workspace returns the directory containing go.work.
func workspace(ctx context.Context) (string, error) {
	out, err := exec.CommandContext(ctx, "go", "env", "GOWORK").Output()
	if err != nil {
		return "", fmt.Errorf("locate workspace: %w", err)
	}
	file := strings.TrimSpace(string(out))
	if file == "" || file == "off" {
		return "", errors.New("go.work not found: run this inside the repository")
	}
	return filepath.Dir(file), nil
}
