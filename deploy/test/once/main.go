// Command once keeps the full suite from repeating the tests that the short suite has run unchanged.
//
//	go test -json work | go run ./deploy/test/once DIRECTORY
//
// It prints the results as go test does without -json. For each package, it also writes a pattern for go test -skip to
// DIRECTORY/IMPORT/PATH/skip, which .ci/timed passes on. The pattern lists the tests that have passed without asking for
// their size; see [testsize.Attribute]. Any other test runs again, including those that need the build tag full.
package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"understudy.example/pkg/testkit/testsize"
)

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: go test -json PACKAGES | once DIRECTORY")
		os.Exit(2)
	}
	if err := run(os.Stdin, os.Stdout, os.Args[1]); err != nil {
		fmt.Fprintln(os.Stderr, "once:", err)
		os.Exit(1)
	}
}

// event is a line of the output of go test -json.
type event struct{ Action, Package, Test, Output, Key string }

// test is what the events have told of a test or a subtest.
type test struct {
	hasPassed, isSized bool
	output             []byte // until it has passed or was skipped
}

// suite holds the tests of one package, by their full names.
type suite map[string]*test

func run(events io.Reader, out io.Writer, dir string) error {
	suites := map[string]suite{}
	for decoder := json.NewDecoder(events); ; {
		var e event
		if err := decoder.Decode(&e); errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return fmt.Errorf("read test events: %w", err)
		}

		if suites[e.Package] == nil {
			suites[e.Package] = suite{}
		}
		s := suites[e.Package]

		switch {
		case e.Test != "":
			s.record(e)
		case e.Action == "pass" || e.Action == "fail":
			s.printFailures(out)
			if err := s.savePattern(filepath.Join(dir, e.Package)); err != nil {
				return err
			}
		case e.Output != "PASS\n": // It is from the compiler, from TestMain, or the package's result.
			fmt.Fprint(out, e.Output)
		}
	}
}

func (s suite) record(e event) {
	if s[e.Test] == nil {
		s[e.Test] = new(test)
	}

	switch t := s[e.Test]; e.Action {
	case "attr":
		t.isSized = t.isSized || e.Key == testsize.Attribute
	case "output":
		t.output = append(t.output, e.Output...)
	case "pass", "skip":
		t.hasPassed = e.Action == "pass"
		t.output = nil
	}
}

// printFailures prints the output of the tests that have failed, or were running when the process exited.
func (s suite) printFailures(out io.Writer) {
	for _, name := range slices.Sorted(maps.Keys(s)) {
		fmt.Fprintf(out, "%s", s[name].output)
	}
}

func (s suite) savePattern(dir string) error {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(dir, "skip"), []byte(s.pattern()), 0o644)
}

// pattern returns the regular expression that selects the tests that need not run again. It has one alternative for
// each parent, because go test compiles every alternative again for each test.
func (s suite) pattern() string {
	repeats := s.repeats()

	children := map[string][]string{} // by the pattern of their parent
	for _, name := range slices.Sorted(maps.Keys(s)) {
		// If the parent is skipped, so are its subtests.
		if parent := s.parent(name); repeats[name] || (parent != "" && !repeats[parent]) || s.hasNamesake(name) {
			continue
		}

		prefix, own := "", regexp.QuoteMeta(name)
		if above, last, isNested := strings.CutLast(own, "/"); isNested {
			prefix, own = "^"+strings.ReplaceAll(above, "/", "$/^")+"$/", last
		}
		children[prefix] = append(children[prefix], own)
	}

	var alternatives []string
	for _, prefix := range slices.Backward(slices.Sorted(maps.Keys(children))) { // The longest comes last.
		alternatives = append(alternatives, prefix+"^("+strings.Join(children[prefix], "|")+")$")
	}
	return strings.Join(alternatives, "|")
}

// repeats returns the names of the tests that must run again, at least in part.
func (s suite) repeats() map[string]bool {
	repeats := map[string]bool{}
	for name, t := range s {
		mustRun := !t.hasPassed || t.isSized
		for above := s.parent(name); above != ""; above = s.parent(above) {
			mustRun = mustRun || s[above].isSized
		}
		for ; mustRun && name != ""; name = s.parent(name) {
			repeats[name] = true
		}
	}
	return repeats
}

// hasNamesake reports whether another subtest has the same name. They are then numbered in the order in which they run,
// which may differ next time, so no pattern can select one.
func (s suite) hasNamesake(name string) bool {
	return strings.Contains(name, "#") || s[name+"#01"] != nil
}

// parent returns the name of the test that has started the named one, or "". A subtest's own name may contain slashes.
func (s suite) parent(name string) string {
	for {
		above, _, hasSlash := strings.CutLast(name, "/")
		if !hasSlash {
			return ""
		}
		if s[above] != nil {
			return above
		}
		name = above
	}
}
