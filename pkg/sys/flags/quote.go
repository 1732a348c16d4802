package flags

import (
	"regexp"
	"strings"
)

var plainWord = regexp.MustCompile(`^[\w@%+:,./-]+$`)

// ShellQuote returns value as one word of a POSIX shell, for a command that the user is meant to paste. It adds quotes
// only if value contains a character that may be special.
func ShellQuote(value string) string {
	if plainWord.MatchString(value) {
		return value
	}
	return "'" + strings.ReplaceAll(value, "'", `'\''`) + "'"
}
