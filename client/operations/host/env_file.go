package host

import (
	"regexp"
	"strings"

	"understudy.example/pkg/sys/envfile"
)

// EnvFile is the text of a unit's settings, in the format of package envfile.
type EnvFile string

// ReadEnvFile returns the text of a settings file, or "" if it does not exist.
func ReadEnvFile(root, name string) (EnvFile, error) {
	text, err := ReadOptional(root, name)
	return EnvFile(envfile.Text([]byte(text))), err
}

// Get returns the value of the last assignment to key, or "" if there is none.
func (f EnvFile) Get(key string) string { return f.variables()[key].Value }

func (f EnvFile) variables() map[string]envfile.Entry {
	return envfile.Variables(envfile.Parse(string(f)))
}

// With returns f with key set to value, which must not require quoting. It replaces the effective assignment, or else the
// package's commented-out line, so that the value stays next to its documentation. Other lines are preserved.
func (f EnvFile) With(key, value string) EnvFile {
	text := string(f)
	line := key + "=" + value + "\n"
	if old, ok := f.variables()[key]; ok {
		return EnvFile(text[:old.Start] + line + text[old.End:])
	}

	commented := regexp.MustCompile(`(?m)^[ \t]*#` + key + `[ \t]*=.*\n?`)
	if all := commented.FindAllStringIndex(text, -1); all != nil {
		last := all[len(all)-1]
		return EnvFile(text[:last[0]] + line + text[last[1]:])
	}

	if text != "" && !strings.HasSuffix(text, "\n") {
		line = "\n" + line
	}
	return EnvFile(text + line)
}
