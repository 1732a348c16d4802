package build

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"strings"
)

// ErrNoHistory is returned when the source tree has no Git history.
var ErrNoHistory = errors.New("source tree is an archive or a shallow clone without history: use a full git clone")

// Commit is like [Programs], but builds the commit with the given full hash. The binaries report the hash as their
// version, and are cached in .understudy/HASH. Commit returns [ErrNoHistory] if the source tree is an archive or a
// shallow clone that lacks the commit.
func Commit(ctx context.Context, hash string, packages ...string) (dir string, err error) {
	root, err := workspace(ctx)
	if err != nil {
		return "", err
	}
	if err := findCommit(ctx, root, hash); err != nil {
		return "", err
	}
	dir = filepath.Join(root, ".understudy", hash)
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return "", fmt.Errorf("create binary directory: %w", err)
	}
	unlock, err := lock(filepath.Join(dir, ".lock"))
	if err != nil {
		return "", fmt.Errorf("lock binary directory: %w", err)
	}
	defer unlock()
	marker, want := filepath.Join(dir, ".built"), strings.Join(packages, " ")
	if built, _ := os.ReadFile(marker); string(built) == want {
		return dir, nil
	}
	if err := compileCommit(ctx, root, hash, dir, packages); err != nil {
		return "", fmt.Errorf("build commit %s: %w", hash, err)
	}
	return dir, os.WriteFile(marker, []byte(want), 0o644)
}

// findCommit returns an error unless the repository at root contains the commit.
func findCommit(ctx context.Context, root, hash string) error {
	if !regexp.MustCompile(`^[0-9a-f]{40}$`).MatchString(hash) {
		return fmt.Errorf("invalid commit hash %q: use all 40 hex digits", hash)
	}
	if _, err := os.Stat(filepath.Join(root, ".git")); err != nil {
		return ErrNoHistory
	}
	_, err := output(ctx, root, "git", "cat-file", "-e", hash+"^{commit}")
	if err == nil {
		return nil
	}
	if shallow, _ := output(ctx, root, "git", "rev-parse", "--is-shallow-repository"); shallow == "true" {
		return ErrNoHistory
	}
	return fmt.Errorf("commit %s was not found in this repository: fetch it, or specify another commit: %w", hash, err)
}

// compileCommit uses the same compiler flags as [Programs], so that most dependencies are already in the build cache.
// Adding -trimpath or disabling cgo would recompile all of them, which takes minutes.
func compileCommit(ctx context.Context, root, hash, outDir string, packages []string) error {
	source, release, err := acquireSourceDir(hash)
	if err != nil {
		return err
	}
	defer release()

	archive := filepath.Join(source, "source.tar")
	if _, err := output(ctx, root, "git", "archive", "-o", archive, hash); err != nil {
		return err
	}
	if _, err := output(ctx, source, "tar", "xf", archive); err != nil {
		return err
	}

	if _, err := output(ctx, source, filepath.Join(root, "deploy", "internal", "build", "approved-modules")); err != nil {
		return err
	}

	// Read the module path from the commit, because it may have been changed since. Every commit has the deploy module.
	goMod, err := os.ReadFile(filepath.Join(source, "deploy", "go.mod"))
	if err != nil {
		return err
	}
	module, _, _ := strings.Cut(strings.TrimPrefix(string(goMod), "module "), "\n")
	ldflags := "-s -w -X " + path.Dir(module) + "/pkg/sys/version.release=" + hash

	command := []string{
		"env", "GOWORK=" + filepath.Join(source, "go.work"), "go", "build", "-buildvcs=false",
		"-ldflags", ldflags, "-o", outDir + string(filepath.Separator),
	}
	_, err = output(ctx, source, append(command, packages...)...)
	return err
}

// acquireSourceDir returns an empty directory for a commit's source, and holds it until release is called. Every clone
// gets the same path, because the keys of Go's build cache include it.
func acquireSourceDir(hash string) (dir string, release func(), err error) {
	cache, err := os.UserCacheDir()
	if err != nil {
		return "", nil, err
	}
	parent := filepath.Join(cache, "understudy")
	if err := os.MkdirAll(parent, 0o755); err != nil {
		return "", nil, err
	}
	unlock, err := lock(filepath.Join(parent, "source.lock"))
	if err != nil {
		return "", nil, err
	}

	dir = filepath.Join(parent, "source-"+hash)
	release = func() {
		_ = os.RemoveAll(dir)
		unlock()
	}

	// An interrupted build may have left files behind.
	if err := errors.Join(os.RemoveAll(dir), os.Mkdir(dir, 0o755)); err != nil {
		release()
		return "", nil, err
	}
	return dir, release, nil
}

// output runs a command in dir and returns its combined output.
func output(ctx context.Context, dir string, command ...string) (string, error) {
	cmd := exec.CommandContext(ctx, command[0], command[1:]...)
	cmd.Dir = dir
	text, err := cmd.CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("%s: %w: %s", cmd, err, text)
	}
	return strings.TrimSpace(string(text)), nil
}
