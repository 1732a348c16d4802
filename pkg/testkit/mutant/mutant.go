// Package mutant implements mutation testing: it removes one rule at a time from the source and runs the tests against
// the result. Removing any rule must make at least one test fail.
//
// A [Mutant] describes the edits, and [Mutant.Try] runs a [Trial] against it. Tests use both through package
// mutanttest. Mutants are built with the go command's -overlay flag, so no source file is modified.
//
// The package is for tests. It may import the rest of pkg, except the library.
package mutant

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/testkit/testsize"
)

// Env is the environment variable that enables mutation testing, which is too slow for ordinary test runs.
const Env = "UNDERSTUDY_MUTANTS"

// Mutant is a variant of the source with one rule removed.
type Mutant struct {
	Rule  string // the rule that the edits remove
	Edits []Edit
}

// Edit replaces Old with New in File, which is relative to the current directory. Old must occur exactly once, so that a
// mutant cannot silently go out of date.
type Edit struct{ File, Old, New string }

// One returns a mutant with a single edit.
func One(rule, file, old, replacement string) Mutant {
	return Mutant{rule, []Edit{{file, old, replacement}}}
}

// Check returns an error unless all of the mutant's edits still apply to the source.
func (m Mutant) Check() error {
	_, err := m.editedFiles()
	return err
}

// editedFiles applies the edits in memory and returns the contents of each modified file, keyed by absolute path.
func (m Mutant) editedFiles() (map[string]string, error) {
	texts := map[string]string{}
	for _, e := range m.Edits {
		path, err := filepath.Abs(e.File)
		if err != nil {
			return nil, err
		}
		if _, ok := texts[path]; !ok {
			b, err := os.ReadFile(path)
			if err != nil {
				return nil, fmt.Errorf("mutant %q: %w", m.Rule, err)
			}
			texts[path] = string(b)
		}
		if n := strings.Count(texts[path], e.Old); n != 1 {
			return nil, fmt.Errorf("mutant %q: %s must contain this text exactly once, found %d times; "+
				"update the mutant to match the source:\n%s", m.Rule, e.File, n, e.Old)
		}
		texts[path] = strings.Replace(texts[path], e.Old, e.New, 1)
	}
	return texts, nil
}

// Trial selects the tests that must catch a mutant.
type Trial struct {
	Package string        // patterns for go test, separated by spaces; "." is the current directory
	Tests   string        // pattern for go test -run; "" runs all tests
	Env     []string      // extra environment variables as NAME=value; may select the short suite
	Timeout time.Duration // test timeout; 0 means 5 minutes
}

// Result is the outcome of a trial.
type Result struct {
	// Caught lists the failed tests, or the panic that aborted them. No new test starts after the first failure. It is
	// empty if the mutant survived.
	Caught  []string
	Output  string
	Elapsed time.Duration // including the build
}

// errInconclusive indicates that the mutant did not compile or its tests did not finish.
var errInconclusive = errors.New("inconclusive trial")

var (
	failedTest = regexp.MustCompile(`(?m)^--- FAIL: (\S+)`)
	panicked   = regexp.MustCompile(`(?m)^(panic|fatal error): .{1,100}`)
)

// Try builds the mutant and runs the trial's tests against it in the full suite, using dir for temporary files. Test
// failures are reported in the Result. It returns an error only if the trial could not be completed, such as when the
// mutant does not compile or its tests do not finish.
func (m Mutant) Try(ctx context.Context, dir string, t Trial) (Result, error) {
	packages := strings.Fields(t.Package)
	if len(packages) > 1 {
		// The edited package's own tests catch most mutants, and building all other test binaries dominates the time.
		own := t
		own.Package = "./" + filepath.Dir(m.Edits[0].File)
		if r, err := m.Try(ctx, dir, own); err != nil || len(r.Caught) > 0 {
			return r, err
		}
	}
	overlay, err := m.writeOverlay(dir)
	if err != nil {
		return Result{}, err
	}
	timeout := t.Timeout
	if timeout == 0 {
		timeout = 5 * time.Minute
	}
	args := []string{"test", "-overlay", overlay, "-count=1", "-failfast", "-vet=off", "-timeout", timeout.String()}
	if t.Tests != "" {
		args = append(args, "-run", t.Tests)
	}
	start := time.Now()
	cmd := exec.CommandContext(ctx, "go", append(args, packages...)...)
	// Clear Env so that the tests do not recursively run their own mutants.
	cmd.Env = slices.Concat(os.Environ(), []string{testsize.Variable + "=1"}, t.Env, []string{Env + "="})
	out, err := cmd.CombinedOutput()
	r := Result{Output: string(out), Elapsed: time.Since(start)}
	if err == nil {
		return r, nil
	}
	for _, f := range failedTest.FindAllStringSubmatch(r.Output, -1) {
		r.Caught = append(r.Caught, f[1])
	}
	switch {
	case ctx.Err() != nil:
		return r, fmt.Errorf("%w: %w", errInconclusive, ctx.Err())
	case strings.Contains(r.Output, "panic: test timed out after"):
		return r, fmt.Errorf("%w: tests timed out after %s", errInconclusive, timeout)
	case len(r.Caught) == 0 && panicked.MatchString(r.Output):
		r.Caught = []string{panicked.FindString(r.Output)}
	case len(r.Caught) == 0:
		return r, fmt.Errorf("%w: %w:\n%s", errInconclusive, err, r.Tail())
	}
	return r, nil
}

// Build compiles a main package with the mutant's edits, and returns the path of the binary, which is in dir.
func (m Mutant) Build(ctx context.Context, dir, pkg string) (string, error) {
	overlay, err := m.writeOverlay(dir)
	if err != nil {
		return "", err
	}

	binary := filepath.Join(dir, filepath.Base(pkg))
	cmd := exec.CommandContext(ctx, "go", "build", "-overlay", overlay, "-buildvcs=false", "-ldflags=-w", "-o", binary, pkg)
	if out, err := cmd.CombinedOutput(); err != nil {
		return "", fmt.Errorf("build mutant %q: %w:\n%s", m.Rule, err, out)
	}
	return binary, nil
}

// writeOverlay writes the modified files to dir, along with a file for the go command's -overlay flag, and returns that
// file's path.
func (m Mutant) writeOverlay(dir string) (string, error) {
	texts, err := m.editedFiles()
	if err != nil {
		return "", err
	}
	replace := map[string]string{}
	for path, text := range texts {
		replace[path] = filepath.Join(dir, fmt.Sprintf("%d-%s", len(replace), filepath.Base(path)))
		if err := os.WriteFile(replace[path], []byte(text), 0o600); err != nil {
			return "", err
		}
	}
	b, err := json.Marshal(map[string]any{"Replace": replace})
	if err != nil {
		return "", err
	}
	file := filepath.Join(dir, "overlay.json")
	return file, os.WriteFile(file, b, 0o600)
}

// Tail returns the end of the output, for use in failure messages.
func (r Result) Tail() string { return r.Output[max(0, len(r.Output)-4000):] }
