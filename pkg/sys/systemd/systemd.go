// Package systemd reads the files that decide whether systemd would start a unit. It runs no program and needs no
// privileges or D-Bus, so it works in the services' sandbox.
//
// The package may import only the standard library.
package systemd

import (
	"cmp"
	"errors"
	"io/fs"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// Root is the root directory of a machine: "/", except in tests.
type Root string

// Path returns the location of the absolute path name under r.
func (r Root) Path(name string) string { return filepath.Join(string(r), name) }

// IsRunningAs reports whether this process belongs to the system service unit, such as understudy-node.service. It is
// false in a container that runs no systemd of its own, and for a user's service.
func (r Root) IsRunningAs(unit string) bool {
	groups, _ := os.ReadFile(r.Path("/proc/self/cgroup")) // empty except on Linux
	return regexp.MustCompile(`(?m)/system\.slice/` + regexp.QuoteMeta(unit) + `$`).Match(groups)
}

// IsEnabled reports whether another unit has a link that starts unit, as systemctl enable creates.
func (r Root) IsEnabled(unit string) bool {
	return slices.ContainsFunc([]string{"/etc", "/run", "/usr/lib"}, func(dir string) bool {
		links, _ := filepath.Glob(r.Path(dir + "/systemd/system/*/" + unit)) // Unit names are valid patterns.
		return len(links) > 0
	})
}

// unitDirs lists the directories that administrators and packages put units in, by decreasing precedence.
var unitDirs = []string{
	"/etc/systemd/system.control", "/etc/systemd/system", "/run/systemd/system", "/usr/local/lib/systemd/system",
	"/usr/lib/systemd/system",
}

// DropInList returns the values that the drop-ins of a template's instance give to a list such as ListenStream. An empty
// assignment discards the earlier ones. It fails if the caller may not read a drop-in, which could replace any value.
//
// The parser of go-systemd disagrees with systemd: a comment that ends with a backslash hides the next line, and one
// malformed line hides the rest of the file.
func (r Root) DropInList(unit, key string) (values []string, err error) {
	files, err := r.dropIns(unit)
	if err != nil {
		return nil, err
	}

	for _, base := range slices.Sorted(maps.Keys(files)) {
		text, err := os.ReadFile(files[base])
		if errors.Is(err, fs.ErrPermission) { // systemd skips the files that root cannot read either.
			return nil, err
		}

		for line := range strings.Lines(continuation.ReplaceAllString(string(text), "$1 ")) {
			switch name, value, _ := strings.Cut(line, "="); {
			case strings.TrimSpace(name) != key:
			case strings.TrimSpace(value) == "":
				values = nil
			default:
				values = append(values, strings.TrimSpace(value))
			}
		}
	}
	return values, nil
}

// continuation matches a line of a unit file that is no comment and ends with a backslash.
var continuation = regexp.MustCompile(`(?m)^([ \t]*[^#; \t\n].*)\\\r?\n`)

// dropIns returns the paths of an instance's drop-ins by file name. Of those with the same name, only one applies.
func (r Root) dropIns(unit string) (map[string]string, error) {
	prefix, _, _ := strings.Cut(unit, "@")
	template := prefix + "@" + filepath.Ext(unit)

	files := map[string]string{}
	for _, parent := range unitDirs {
		for _, name := range []string{unit, template} {
			dir := r.Path(parent + "/" + name + ".d")
			entries, err := os.ReadDir(dir)
			if errors.Is(err, fs.ErrPermission) {
				return nil, err
			}

			for _, entry := range entries {
				if base := entry.Name(); filepath.Ext(base) == ".conf" && base[0] != '.' {
					files[base] = cmp.Or(files[base], filepath.Join(dir, base))
				}
			}
		}
	}
	return files, nil
}

// BootID returns the ID of the machine's current boot as systemd formats it, or "" if it is unknown. A service's sandbox
// may show another ID, so the units pass theirs in a variable instead.
func (r Root) BootID() string {
	id, _ := os.ReadFile(r.Path("/proc/sys/kernel/random/boot_id"))
	return strings.ReplaceAll(strings.TrimSpace(string(id)), "-", "")
}
