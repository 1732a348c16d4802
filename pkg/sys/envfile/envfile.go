// Package envfile reads the settings files of the package's units, such as node.env. They have the format of systemd's
// EnvironmentFile, except that a line may begin with "export" and end in a comment, as in a shell. [Prepare] translates
// them for systemd.
//
// The package may import problem and the rest of sys.
package envfile

import (
	"errors"
	"regexp"
	"strings"
	"unicode/utf8"

	"understudy.example/pkg/sys/textfile"
)

// Entry is an assignment, or another line that is neither blank nor a comment.
type Entry struct {
	Name  string // empty if the entry sets nothing
	Value string // without its quotes and its line continuations
	// IsCertain is false if the value has escapes or partial quotes, because systemd's versions differ in how they read those.
	IsCertain  bool
	IsExported bool
	// Fault explains why the entry sets nothing, or not what its author meant. It never quotes the value.
	Fault error

	Line int // 1-based
	// Start and End are the byte offsets of the entry's lines in the text, including the last line break.
	Start, End int

	written string // the value with its quotes, escapes and trailing whitespace, which may be escaped
}

var (
	// assignment matches the lines of one assignment. For systemd, a value is any number of quoted parts, and then a part in
	// which quotes are ordinary characters. Each can span several lines.
	assignment = regexp.MustCompile(`^[ \t]*(export[ \t]+)?([A-Za-z_]\w*)[ \t]*=[ \t]*` +
		`(((?:(?:` + quoted + `)[ \t]*)*)((?s:\\.|[^\n\\])*.*))\n?`)
	// noEffect matches a blank line, a comment, or the export of variables that other lines set.
	noEffect = regexp.MustCompile(`^[ \t]*([#;].*|export([ \t]+\w+)+[ \t]*)?(\n|$)`)

	// plainValue matches a value without escapes or partial quotes.
	plainValue = regexp.MustCompile(`^(?:'[^']*'|"[^"\\]*"|[^'"\\]*)$`)
	quotedPart = regexp.MustCompile(quoted)
	// commentedValue matches a value that a shell would end at a comment.
	commentedValue = regexp.MustCompile(`^(?:#\s|(?:` + quoted + `|[^'"](?s:.*))\s+#)`)
	// plainComment matches those of them in which it is certain where the value ends.
	plainComment = regexp.MustCompile(`^(?:#\s.*|(` + quoted + `|[^'"\\]+?)\s+#.*)$`)
	// shellValue matches a value that means the same to a shell and to systemd, and any comment after it.
	shellValue = regexp.MustCompile(`^('[^']*'|"[^"\\$\x60]*"|(?:[^\s'"\\$\x60;&|<>()~#][^\s'"\\$\x60;&|<>()]*)?)(?:\s+#.*)?$`)
)

const quoted = `'[^']*'|"(?s:\\.|[^"\\])*"`

// needsNoQuotes matches a value that even Docker's --env-file, which knows no quotes, reads alike.
var needsNoQuotes = regexp.MustCompile(`^[\w@%+:,./=\[\]-]*$`)

// Quote returns value in a form that a shell and systemd read alike.
func Quote(value string) string {
	if needsNoQuotes.MatchString(value) {
		return value
	}
	return `"` + strings.NewReplacer(`\`, `\\`, `"`, `\"`, `$`, `\$`, "`", "\\`").Replace(value) + `"`
}

// Text decodes a file, and gives it the line endings that [Parse] expects. Invalid bytes are faults of their entries.
func Text(data []byte) string {
	text, _ := textfile.Decode(data)
	return strings.NewReplacer("\r\n", "\n", "\r", "\n").Replace(string(text))
}

// Parse returns the entries of a file's [Text].
func Parse(text string) (entries []Entry) {
	for start, line := 0, 1; start < len(text); {
		length := len(noEffect.FindString(text[start:]))
		if length == 0 {
			var e Entry
			e, length = firstEntry(text[start:])
			e.Line, e.Start, e.End = line, start, start+length
			entries = append(entries, e)
		}

		line += strings.Count(text[start:start+length], "\n")
		start += length
	}
	return entries
}

// Variables returns the last assignment to each variable.
func Variables(entries []Entry) map[string]Entry {
	variables := map[string]Entry{}
	for _, e := range entries {
		if e.Name != "" {
			variables[e.Name] = e
		}
	}
	return variables
}

// firstEntry parses the entry at the start of text, and returns its length.
func firstEntry(text string) (_ Entry, length int) {
	match := assignment.FindStringSubmatch(text)
	if match == nil {
		line, _, _ := strings.Cut(text, "\n")
		return Entry{Fault: errors.New("expected NAME=value")}, min(len(line)+1, len(text))
	}

	e := Entry{Name: match[2], IsExported: match[1] != "", written: match[3]}
	inShell := shellValue.FindStringSubmatch(strings.TrimSpace(e.written))
	beforeComment := plainComment.FindStringSubmatch(e.written)
	switch unquotedPart := match[5]; {
	case !utf8.ValidString(e.written):
		e = Entry{Fault: textfile.ErrNotUTF8}
	case strings.Contains(e.written, "\x00"):
		e = Entry{Fault: textfile.ErrNUL}
	case strings.IndexAny(unquotedPart, `'"`) == 0:
		e = Entry{Fault: errors.New("the closing quote is missing")}
	case e.IsExported && inShell == nil:
		e = Entry{Fault: errors.New("only a shell could evaluate this: write one literal value, in single quotes")}
	case e.IsExported:
		e.written = inShell[1]
	case beforeComment != nil:
		e.written = beforeComment[1]
	case commentedValue.MatchString(e.written):
		e.Fault = errors.New("the comment is part of the value: move it to a line of its own, or quote the value")
	}

	e.IsCertain = plainValue.MatchString(strings.TrimSpace(e.written))
	e.Value = unquote(e.written)
	return e, len(match[0])
}

// unquote joins the parts of a value, and removes its line continuations. It keeps other escapes.
func unquote(written string) string {
	match := assignment.FindStringSubmatch("NAME=" + written)

	var value strings.Builder
	for _, part := range quotedPart.FindAllString(match[4], -1) {
		text := part[1 : len(part)-1]
		if part[0] == '"' { // In single quotes, a backslash is literal.
			text = strings.ReplaceAll(text, "\\\n", "")
		}
		value.WriteString(text)
	}
	value.WriteString(strings.ReplaceAll(strings.TrimRight(match[5], " \t"), "\\\n", ""))
	return value.String()
}
