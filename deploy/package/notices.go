package main

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

const noticesHeader = `
The programs also contain the third-party software below, under its own terms.
The source code of each module, including those under the Mozilla Public
License, is available with "go mod download MODULE@VERSION", and through
https://pkg.go.dev/MODULE@VERSION.
`

// These patterns match file names. Every module needs a license, and may have further notices.
var (
	licenseName = regexp.MustCompile(`(?i)^((un)?licen[cs]e|copying)([._-].*)?$`)
	noticeName  = regexp.MustCompile(`(?i)^(notices?|patents|copyright)([._-].*)?$`)
)

// linkedPackage holds the output of go list for one package.
type linkedPackage struct {
	Dir    string
	Module *linkedModule // nil in the standard library
}

type linkedModule struct {
	Path    string
	Version string
	Dir     string
	Main    bool // part of this repository
}

// notices maps the name of a license or notice, such as example.com/module@v1.0.0/LICENSE, to its text.
type notices map[string]string

// writeNotices stages the file name with the project's license, followed by the notices of everything that the main
// packages pkgs link on the given platform. It fails if a module has no license.
//
// They share one file because minimal Debian systems discard all documentation except a package's copyright file.
func (o options) writeNotices(ctx context.Context, t tree, name, goos, arch string, pkgs ...string) error {
	license, err := os.ReadFile(filepath.Join(o.root, "LICENSE"))
	if err != nil {
		return err
	}
	args := append([]string{"list", "-deps", "-json=Dir,Module"}, pkgs...)
	list, err := o.goCommand(ctx, goos, arch, args...).Output()
	if err != nil {
		return fmt.Errorf("list the packages linked for %s/%s: %w", goos, arch, err)
	}

	// Go's own files are copies, because Linux distributions move the originals out of GOROOT.
	all := notices{
		"Go runtime and standard library: LICENSE": source("go-license/LICENSE"),
		"Go runtime and standard library: PATENTS": source("go-license/PATENTS"),
	}
	for decoder := json.NewDecoder(bytes.NewReader(list)); decoder.More(); {
		var pkg linkedPackage
		if err := decoder.Decode(&pkg); err != nil {
			return fmt.Errorf("parse the output of go list: %w", err)
		}
		if err := all.addPackage(pkg); err != nil {
			return fmt.Errorf("collect the license notices of %s: %w", pkg.Module.Path, err)
		}
	}

	return t.write(name, string(license)+noticesHeader+all.String(), 0o644)
}

// addPackage adds the files in the directories from pkg up to its module's root. Those below the root cover code that
// the module took from other projects.
func (n notices) addPackage(pkg linkedPackage) error {
	module := pkg.Module
	if module == nil {
		return nil
	}

	dir, err := filepath.Rel(module.Dir, pkg.Dir)
	if err != nil {
		return err
	}
	for ; dir != "."; dir = filepath.Dir(dir) {
		if _, err := n.addDirectory(module, dir); err != nil {
			return err
		}
	}
	if module.Main {
		return nil // its license already opens the file
	}

	hasLicense, err := n.addDirectory(module, ".")
	if err == nil && !hasLicense {
		return fmt.Errorf("no license file in %s: use a version that has one, or remove the dependency", module.Dir)
	}
	return err
}

// addDirectory adds the nonempty licenses and notices in dir, which is relative to the module's root.
func (n notices) addDirectory(module *linkedModule, dir string) (hasLicense bool, err error) {
	entries, err := os.ReadDir(filepath.Join(module.Dir, dir))
	if err != nil {
		return false, err
	}
	prefix := module.Path
	if !module.Main {
		prefix += "@" + module.Version
	}

	for _, entry := range entries {
		name := entry.Name()
		isLicense := licenseName.MatchString(name)
		if entry.IsDir() || filepath.Ext(name) == ".go" || (!isLicense && !noticeName.MatchString(name)) {
			continue
		}

		text, err := os.ReadFile(filepath.Join(module.Dir, dir, name))
		if err != nil {
			return false, err
		}
		if len(bytes.TrimSpace(text)) > 0 {
			n[filepath.Join(prefix, dir, name)] = string(text)
			hasLicense = hasLicense || isLicense
		}
	}
	return hasLicense, nil
}

// String returns each text under its name, in a reproducible order.
func (n notices) String() string {
	rule := strings.Repeat("=", 80)
	var text strings.Builder
	for _, name := range slices.Sorted(maps.Keys(n)) {
		fmt.Fprintf(&text, "\n%s\n%s\n%s\n\n%s\n", rule, name, rule, n[name])
	}
	return text.String()
}
