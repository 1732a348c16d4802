package protocol

import (
	"strings"

	"understudy.example/pkg/problem"
)

// maxName bounds a name, in bytes.
const maxName = 63

// CheckName refuses a name that nothing can have: no node, monitor, map or user. what is one of
// these words.
func CheckName(what, name string) error {
	if !isName(name) {
		return problem.Errorf(problem.BadRequest, "%.300q is no name for a %s: use 1 to %d letters, digits, '.', '_' or '-', and begin with a letter, a digit or '_'", name, what, maxName)
	}
	return nil
}

// NoMap refuses a name that no map has.
func NoMap(name string) *problem.Error {
	return problem.Errorf(problem.NotFound, "there is no map %q: create it with client -create-map %s, or list the maps with client -maps", name, name)
}

// CheckVisible refuses clients that ask for a hidden map.
func (r MapConfig) CheckVisible() error {
	if r.Hidden {
		return problem.Errorf(problem.NotFound, "there is no map %q yet: its restore has not ended. If that was interrupted, repeat it", r.Name)
	}
	return nil
}

// isName reports whether a text can be a name. A name is a segment of URLs and a value on command
// lines, so it cannot be ".." or begin with "-".
func isName(text string) bool {
	return consistsOf(text, maxName, "._-") && text[0] != '.' && text[0] != '-'
}

// consistsOf reports whether a text has 1 to most letters, digits and characters of also. Every
// heartbeat is checked with it, so it is no regular expression.
func consistsOf(text string, most int, also string) bool {
	for i := range min(len(text), most+1) {
		c := text[i]
		if (c < '0' || c > '9') && (c < 'a' || c > 'z') && (c < 'A' || c > 'Z') && strings.IndexByte(also, c) < 0 {
			return false
		}
	}
	return text != "" && len(text) <= most
}
