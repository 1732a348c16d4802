package build

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"sync"
)

// Test is the subset of testing.TB that [DependOnSources] needs. It avoids importing package testing into non-test
// binaries.
type Test interface {
	Helper()
	Fatal(args ...any)
}

// DependOnSources invalidates the cached test result whenever any file in the repository changes. Every test that
// builds binaries must call it: go test tracks only imported packages, so it would otherwise report a cached pass for a
// binary that no longer compiles.
//
// It must be called from a test, because go test does not track files accessed by TestMain.
func DependOnSources(t Test) {
	t.Helper()
	if err := statSourcesOnce(); err != nil {
		t.Fatal(fmt.Errorf("list the sources: %w", err))
	}
}

// statSourcesOnce is only an optimization: go test caches a single result per package.
var statSourcesOnce = sync.OnceValue(statSources)

// statSources calls os.Lstat on every file and directory. go test tracks the call only if the path starts with the
// test's module directory, so paths have the form "deploy/../FILE".
func statSources() error {
	module, err := moduleDir()
	if err != nil {
		return err
	}
	return fs.WalkDir(os.DirFS(filepath.Dir(module)), ".", func(name string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil || name == ".":
			return err
		case entry.IsDir() && strings.HasPrefix(entry.Name(), "."): // modified by git and by the tests
			return fs.SkipDir
		}
		_, err = os.Lstat(module + "/../" + name)
		return err
	})
}

// moduleDir returns the root of the module containing the working directory.
func moduleDir() (string, error) {
	dir, err := os.Getwd()
	if err != nil {
		return "", err
	}
	for ; dir != filepath.Dir(dir); dir = filepath.Dir(dir) {
		if _, err := os.Stat(filepath.Join(dir, "go.mod")); err == nil {
			return dir, nil
		}
	}
	return "", errors.New("working directory is not in a module")
}
