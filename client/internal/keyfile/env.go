package keyfile

import (
	"errors"
	"fmt"
	"regexp"
	"strings"
)

// There is no standard for *.env files. Shells, Compose, systemd and the dotenv libraries agree only on simple lines:
// A=p#1 is "p" for some and "p#1" for others, and some strip the quotes in A={"b":1}. A library would silently pick one
// interpretation, so envEntry accepts only the unambiguous forms.
var envEntry = regexp.MustCompile(`^[ \t]*(?:export[ \t]+)?([^\s=#]+)[ \t]*=(?:[ \t]*(` +
	`'[^']*'|` +
	`"(?:[^"\\]|\\["\\nrt])*"|` +
	`[^\s'"#\x60](?:[^\n'"#]*[^\s'"#])?` + // unquoted; some parsers treat a backquote as a quote
	`))?(?:[ \t]+#.*|[ \t]*)(?:\n|$)`)

var (
	envName      = regexp.MustCompile(`^[\pL\pM\pN_./-]+$`)
	envControl   = regexp.MustCompile(`[\x00-\x08\x0b-\x1f]`)
	envUnescaper = strings.NewReplacer(`\n`, "\n", `\r`, "\r", `\t`, "\t", `\"`, `"`, `\\`, `\`)
)

var errAmbiguousEnv = errors.New(`expected KEY=value; quote values that contain #, \ or quotes: ` +
	`KEY='p#1' or KEY="it's". In double quotes, only \n, \r, \t, \" and \\ are escapes`)

// errEnvReference rejects ${NAME}, which applications expand. A bare $ is accepted, because passwords and hashes have it.
var errEnvReference = errors.New("variables are not expanded: " +
	"replace ${NAME} with its value, or put the value in single quotes to store it literally")

// readEnv parses a *.env file.
func readEnv(p *pairs, data []byte) error {
	text := strings.ReplaceAll(string(data), "\r\n", "\n")
	for lineNumber := 1; text != ""; {
		line, rest, _ := strings.Cut(text, "\n")
		if start := strings.TrimSpace(line); start == "" || start[0] == '#' {
			text, lineNumber = rest, lineNumber+1
			continue
		}
		key, value, length, err := firstEnvEntry(text)
		if err != nil {
			return lineError(lineNumber, err)
		}
		if err := p.set(key, value); err != nil {
			return lineError(lineNumber, err)
		}
		text, lineNumber = text[length:], lineNumber+strings.Count(text[:length], "\n")
	}
	p.addNote(duplicateKeysNote, p.replaced)
	return nil
}

// firstEnvEntry parses the entry at the start of text. length is its size in bytes, including the line ending. Errors
// never include the value, which is often a password.
func firstEnvEntry(text string) (key, value string, length int, err error) {
	match := envEntry.FindStringSubmatch(text)
	if match == nil {
		return "", "", 0, errAmbiguousEnv
	}

	switch key, value = match[1], match[2]; {
	case !envName.MatchString(key):
		return "", "", 0, fmt.Errorf("key %q may have only letters, digits and _./-: correct it, or use JSON", truncate(key))
	case envControl.MatchString(value):
		return "", "", 0, errors.New("the value has a control character: remove it, or use JSON")
	case !strings.HasPrefix(value, `'`) && strings.Contains(value, "${"):
		return "", "", 0, errEnvReference
	case strings.HasPrefix(value, `"`):
		value = envUnescaper.Replace(value[1 : len(value)-1])
	case strings.HasPrefix(value, `'`):
		value = value[1 : len(value)-1]
	case strings.HasSuffix(value, `\`): // a line continuation in shells and systemd
		return "", "", 0, errAmbiguousEnv
	}
	return key, value, len(match[0]), nil
}
