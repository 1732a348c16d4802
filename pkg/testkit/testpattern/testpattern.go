// Package testpattern checks the patterns of go test's -run and -skip flags. go test succeeds if a pattern matches
// nothing, so a renamed or moved test would otherwise drop out of a suite unnoticed.
//
// The package is for tests, and imports only the standard library.
package testpattern

import (
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

var (
	testFunc   = regexp.MustCompile(`\nfunc ((?:Test|Fuzz|Example)\w*)\(`)
	innerGroup = regexp.MustCompile(`\(([^()]*)\)`)
)

// Check returns an error unless every alternative of pattern matches a test in packages, which are directories with an
// optional "/...". It reads the source instead of building it, so it ignores build constraints and subtests.
func Check(pattern string, packages ...string) error {
	var names []string
	for _, pkg := range packages {
		found, err := listTests(pkg)
		if err != nil {
			return fmt.Errorf("list tests: %w", err)
		}
		names = append(names, found...)
	}

	for _, alternative := range alternatives(pattern) {
		topLevel, _, _ := strings.Cut(alternative, "/")
		re, err := regexp.Compile(topLevel)
		if err != nil {
			return err
		}
		if !slices.ContainsFunc(names, re.MatchString) {
			return fmt.Errorf("%q matches no test in %s", alternative, strings.Join(packages, " "))
		}
	}
	return nil
}

// alternatives expands a pattern such as "Test(A|B)_|C". The result may contain duplicates.
func alternatives(pattern string) []string {
	group := innerGroup.FindStringSubmatch(pattern)
	if group == nil {
		return strings.Split(pattern, "|")
	}

	var all []string
	for choice := range strings.SplitSeq(group[1], "|") {
		all = append(all, alternatives(strings.Replace(pattern, group[0], choice, 1))...)
	}
	return all
}

func listTests(pkg string) (names []string, err error) {
	root, isRecursive := strings.CutSuffix(pkg, "/...")
	err = filepath.WalkDir(root, func(path string, entry fs.DirEntry, err error) error {
		switch {
		case err != nil:
			return err
		case entry.IsDir() && path != root && (!isRecursive || strings.HasPrefix(entry.Name(), ".")):
			return fs.SkipDir
		case !strings.HasSuffix(path, "_test.go"):
			return nil
		}

		source, err := os.ReadFile(path)
		for _, match := range testFunc.FindAllSubmatch(source, -1) {
			names = append(names, string(match[1]))
		}
		return err
	})
	return names, err
}
