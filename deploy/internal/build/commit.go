package build

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
)

// ErrNoHistory means that the source came without earlier commits.
var ErrNoHistory = errors.New("this source is an archive or a shallow clone, without earlier commits: use a full git clone")

// Commit is like [Programs], but builds an earlier commit, given by its full hash. The programs report the hash as
// their version. They are kept in .understudy/HASH, and are built only once. Commit returns [ErrNoHistory] if the
// source is an archive, or a shallow clone that lacks the commit.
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
		return "", fmt.Errorf("make a directory for the binaries: %w", err)
	}
	unlock, err := lock(filepath.Join(dir, ".lock"))
	if err != nil {
		return "", fmt.Errorf("lock the directory of the binaries: %w", err)
	}
	defer unlock()
	marker, wanted := filepath.Join(dir, ".built"), strings.Join(packages, " ")
	if built, _ := os.ReadFile(marker); string(built) == wanted {
		return dir, nil
	}
	if err := compileCommit(ctx, root, hash, dir, packages); err != nil {
		return "", err
	}
	return dir, os.WriteFile(marker, []byte(wanted), 0o644)
}

// findCommit returns an error unless the repository at root contains the commit.
func findCommit(ctx context.Context, root, hash string) error {
	if !regexp.MustCompile(`^[0-9a-f]{40}$`).MatchString(hash) {
		return fmt.Errorf("%q is no hash of a commit: write all 40 digits", hash)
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
	return fmt.Errorf("commit %s was not found in this repository: fetch it, or name another one: %w", hash, err)
}

// compileCommit builds with the compiler flags of [Programs], so the build cache has most dependencies
// already. With -trimpath or without cgo they would all be compiled again, which takes minutes.
func compileCommit(ctx context.Context, root, hash, to string, packages []string) error {
	source, err := os.MkdirTemp("", "understudy-commit-")
	if err != nil {
		return err
	}
	defer func() { _ = os.RemoveAll(source) }()
	ldflags := "-s -w -X understudy.example/pkg/sys/version.release=" + hash
	for _, step := range [][]string{
		{"git", "-C", root, "archive", "-o", filepath.Join(source, "source.tar"), hash},
		{"tar", "xf", "source.tar"},
		append([]string{
			"env", "GOWORK=" + filepath.Join(source, "go.work"), "go", "build", "-buildvcs=false",
			"-ldflags", ldflags, "-o", to + string(filepath.Separator),
		}, packages...),
	} {
		if _, err := output(ctx, source, step...); err != nil {
			return fmt.Errorf("build commit %s: %w", hash, err)
		}
	}
	return nil
}

// output runs a command in dir, and returns its standard output and standard error.
func output(ctx context.Context, dir string, command ...string) (string, error) {
	cmd := exec.CommandContext(ctx, command[0], command[1:]...)
	cmd.Dir = dir
	text, err := cmd.CombinedOutput()
	if err != nil {
		return "", fmt.Errorf("%s: %w: %s", cmd, err, text)
	}
	return strings.TrimSpace(string(text)), nil
}
