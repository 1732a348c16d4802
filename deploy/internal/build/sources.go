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

// Test is the part of testing.TB that [DependOnSources] uses. Programs import this package too, so it
// does not import package testing.
type Test interface {
	Helper()
	Fatal(args ...any)
}

// DependOnSources makes go test discard its cached result when any file of the repository changes.
// Every test that builds programs calls it. Otherwise the test passes from the cache although a
// program no longer compiles: go test knows only the packages that the test imports.
//
// Call it in a test. go test does not track the files that TestMain uses.
func DependOnSources(t Test) {
	t.Helper()
	if err := statSourcesOnce(); err != nil {
		t.Fatal(fmt.Errorf("list the sources: %w", err))
	}
}

// statSourcesOnce saves time only: go test caches one result for all tests of a package.
var statSourcesOnce = sync.OnceValue(statSources)

// statSources calls os.Lstat for each file and directory. go test tracks such a call only if the name
// begins with the directory of the test's module. So each name has the form "deploy/../FILE".
func statSources() error {
	module, err := moduleDir()
	if err != nil {
		return err
	}
	return fs.WalkDir(os.DirFS(filepath.Dir(module)), ".", func(name string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil || name == ".":
			return err
		case entry.IsDir() && strings.HasPrefix(entry.Name(), "."): // git and the tests themselves write there
			return fs.SkipDir
		}
		_, err = os.Lstat(module + "/../" + name)
		return err
	})
}

// moduleDir returns the directory of the module that the working directory is in.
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
	return "", errors.New("the working directory is in no module")
}
