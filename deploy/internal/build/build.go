// Package build compiles the programs of this repository, for deploy/local, the packages and the tests. [Programs]
// builds the working tree, and [Commit] builds an earlier release.
//
// The package imports only the standard library, so that go run ./deploy/local prints its first line quickly even
// with an empty build cache.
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

// Programs compiles main packages and returns the directory of the binaries. The packages are named relative to the
// root of the workspace, such as "./monitor". The output of the go command goes to standard error.
//
// The directory is .understudy/bin in that root. It is kept, so that unchanged programs are not linked again.
// Several processes may call Programs at once: a file lock makes them build one after the other.
func Programs(ctx context.Context, packages ...string) (dir string, err error) {
	root, err := workspace(ctx)
	if err != nil {
		return "", err
	}
	dir = filepath.Join(root, ".understudy", "bin")
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return "", fmt.Errorf("make a directory for the binaries: %w", err)
	}
	unlock, err := lock(filepath.Join(dir, ".lock"))
	if err != nil {
		return "", fmt.Errorf("lock the directory of the binaries: %w", err)
	}
	defer unlock()
	// Without -buildvcs=false, each new commit would cause all programs to be linked again.
	args := append([]string{"build", "-buildvcs=false", "-o", dir + string(filepath.Separator)}, packages...)
	cmd := exec.CommandContext(ctx, "go", args...)
	cmd.Dir = root
	cmd.Stderr = os.Stderr
	if err := cmd.Run(); err != nil {
		return "", fmt.Errorf("build %s: %w", strings.Join(packages, ", "), err)
	}
	return dir, nil
}

// workspace finds the directory of the go.work file.
func workspace(ctx context.Context) (string, error) {
	out, err := exec.CommandContext(ctx, "go", "env", "GOWORK").Output()
	if err != nil {
		return "", fmt.Errorf("ask the go command for the workspace: %w", err)
	}
	file := strings.TrimSpace(string(out))
	if file == "" || file == "off" {
		return "", errors.New("there is no go.work file here: run this inside the repository")
	}
	return filepath.Dir(file), nil
}
