// Package systemd reads the files that decide whether systemd would start a unit. It runs no program and needs no
// privileges or D-Bus, so it works in the services' sandbox.
//
// The package may import only the standard library.
package systemd

import (
	"os"
	"path/filepath"
	"regexp"
	"slices"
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

// assignment matches one assignment of an EnvironmentFile. A quoted or escaped value can span several lines.
var assignment = regexp.MustCompile(`(?m)^[ \t]*(\w+)[ \t]*=[ \t]*('[^']*'|"(?s:\\.|[^"\\])*"|(?s:\\.|[^\n\\])*)(.*)`)

// plainValue matches a value without escapes, and captures it without its quotes and trailing space.
var plainValue = regexp.MustCompile(`^(?:'([^']*)'|"([^"\\]*)"|([^'"\\]*?))\s*$`)

// ReadEnvironment returns the variables of an EnvironmentFile. It omits values that have escapes or partial quotes,
// because systemd's versions differ in how they read those.
func (r Root) ReadEnvironment(name string) (map[string]string, error) {
	text, err := os.ReadFile(r.Path(name))
	if err != nil {
		return nil, err
	}

	variables := map[string]string{}
	for _, a := range assignment.FindAllStringSubmatch(string(text), -1) {
		delete(variables, a[1]) // The last assignment wins.
		if value := plainValue.FindStringSubmatch(a[2] + a[3]); value != nil {
			variables[a[1]] = value[1] + value[2] + value[3]
		}
	}
	return variables, nil
}
