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

// BootID returns the ID of the machine's current boot as systemd formats it, or "" if it is unknown. A service's sandbox
// may show another ID, so the units pass theirs in a variable instead.
func (r Root) BootID() string {
	id, _ := os.ReadFile(r.Path("/proc/sys/kernel/random/boot_id"))
	return strings.ReplaceAll(strings.TrimSpace(string(id)), "-", "")
}

// assignment matches one assignment of an EnvironmentFile. A quoted or escaped value can span several lines.
var assignment = regexp.MustCompile(`(?m)^[ \t]*(\w+)[ \t]*=[ \t]*((?:'[^']*'|"(?s:\\.|[^"\\])*"|(?s:\\.|[^\n\\])*).*)\n?`)

// plainValue matches a value without escapes or partial quotes.
var plainValue = regexp.MustCompile(`^(?:'[^']*'|"[^"\\]*"|[^'"\\]*)$`)

// Variable is an assignment in an EnvironmentFile.
type Variable struct {
	Value string // without its outer quotes and its line continuations
	// IsCertain is false if the value has escapes or partial quotes, because systemd's versions differ in how they read those.
	IsCertain bool
	// Start and End are the byte offsets of the assignment's lines, including the last line break.
	Start, End int
}

// ParseEnvironment returns the last assignment to each variable in the text of an EnvironmentFile.
func ParseEnvironment(text string) map[string]Variable {
	variables := map[string]Variable{}
	for _, at := range assignment.FindAllStringSubmatchIndex(text, -1) {
		name, written := text[at[2]:at[3]], strings.TrimSpace(text[at[4]:at[5]])

		value := strings.TrimSpace(strings.ReplaceAll(written, "\\\n", ""))
		if n := len(value); n >= 2 && value[0] == value[n-1] && (value[0] == '"' || value[0] == '\'') {
			value = value[1 : n-1]
		}
		variables[name] = Variable{Value: value, IsCertain: plainValue.MatchString(written), Start: at[0], End: at[1]}
	}
	return variables
}
