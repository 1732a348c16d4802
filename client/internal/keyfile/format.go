package keyfile

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// Format is the syntax of a file. The zero value asks [Parse] to detect it.
type Format string

// The supported formats.
const (
	Lines      Format = "lines" // literal key=value lines
	Env        Format = "env"
	Properties Format = "properties"
	JSON       Format = "json"
)

// Set sets f from the value of a command-line flag.
func (f *Format) Set(name string) error {
	if !slices.Contains([]Format{Lines, Env, Properties, JSON}, Format(name)) {
		return errors.New("use env, properties, json or lines")
	}
	*f = Format(name)
	return nil
}

// A file is treated as JSON if its prefix matches jsonPrefix but not objectAsKey, or if it is entirely valid JSON.
//
// A leading brace is not conclusive, because a key may start with one or even be an object, as in {"id":1}=a. In JSON,
// however, the first "=" is never outside a string. Trying JSON first and falling back to lines would turn malformed
// JSON into keys.
var (
	jsonPrefix  = regexp.MustCompile(`^` + jsonGap + `(\[\s*)?\{` + jsonGap + `("|\}\s*$|$)`)
	objectAsKey = regexp.MustCompile(`^\s*(\[\s*)?\{("(\\[^=\n]|[^"\\=\n])*"|[^"=\n])*\}[^"=\n]*=`)
)

// jsonGap matches whitespace and comments. JSON has no comments, but the error should say so and not name another format.
const jsonGap = `(\s|//.*\n|/\*(?s:.*?)\*/)*`

// head returns the prefix of data that is used for format detection.
func head(data []byte) []byte { return data[:min(len(data), 4096)] }

// errCSVFile rejects a CSV file, because rows that contain "=", as links do, would be valid literal lines.
var errCSVFile = errors.New("CSV files are not supported: convert it to key=value lines or JSON, " +
	"or pass --format if it is not CSV; " + storeWholeAdvice)

// detect recognizes the formats by the file's name, and JSON also by its content.
func detect(name string, data []byte) (Format, error) {
	switch base := strings.ToLower(filepath.Base(name)); {
	case strings.HasSuffix(base, ".csv"):
		return "", errCSVFile
	case slices.Contains([]string{".json", ".jsonc", ".json5"}, filepath.Ext(base)),
		jsonPrefix.Match(head(data)) && !objectAsKey.Match(head(data)), json.Valid(data):
		return JSON, nil
	case strings.HasSuffix(base, ".properties"):
		return Properties, nil
	case strings.HasSuffix(base, ".env"), strings.HasPrefix(base, ".env"), strings.Contains(base, ".env."):
		return Env, nil
	}
	return Lines, nil
}

const byteOrderMark = "\ufeff"

var (
	xmlPrefix = regexp.MustCompile(`^\s*<(\?xml\s|!DOCTYPE\s|!--|properties[\s>])`)
	// xmlElement matches XML without a prolog: a tag that has an attribute or is followed by another, and later the end of
	// an element. Keys such as <a> and <C-x><C-s> do not match.
	xmlElement = regexp.MustCompile(`(?s)^\s*<[\w:.-]+(\s+[\w:.-]+=["']|>\s*<).*(</|/>)`)
	// crLineEnding matches a carriage return that is followed by another entry or line. Any other is part of a value.
	crLineEnding = regexp.MustCompile(`\r[^\n=]*[=\r]`)

	errXMLFile      = errors.New("XML files are not supported: convert it to key=value lines or JSON; " + storeWholeAdvice)
	errExtraMark    = errors.New("the file has an extra byte order mark (U+FEFF), which would become part of a key: remove it")
	errCRLineEnding = errors.New("the file has lines that end in a bare carriage return: save it with LF or CRLF line endings")
)

// checkText rejects data that a line-based format would parse without an error, but into the wrong keys. The caller must
// have removed the file's own byte order mark.
func checkText(format Format, data []byte) error {
	switch {
	case bytes.HasPrefix(data, []byte(byteOrderMark)),
		bytes.Contains(data, []byte("\n"+byteOrderMark)),
		bytes.Contains(data, []byte("\r"+byteOrderMark)):
		return errExtraMark
	case xmlPrefix.Match(head(data)), xmlElement.Match(data):
		return errXMLFile
	case format != Properties && crLineEnding.Match(data): // Java defines CR as a line ending.
		return errCRLineEnding
	}
	return nil
}

// storeWholeAdvice is the remedy for a document that has no flat keys.
const storeWholeAdvice = "to store the file under one key, run understudy put KEY < FILE"

// iniLine matches a section header, a comment, or an include directive of my.cnf.
var iniLine = regexp.MustCompile(`^(\[[^=]*\](\s*[;#].*)?$|;[^=]*$|!include(dir)? /)`)

// lookalikes match lines that would mean something else in another format.
var lookalikes = []struct {
	pattern *regexp.Regexp
	advice  string
}{
	{
		regexp.MustCompile(`^(---|\s*- |\s*[^\s=]+:(\s|$))`),
		"YAML, which no --format reads: " + storeWholeAdvice,
	},
	{
		regexp.MustCompile(`^\s*export\s|^[^=]*=(\s*["']|.*\s#)`),
		"dotenv: --format env removes quotes, comments and export, and --format lines keeps them",
	},
	{
		regexp.MustCompile(`^\s*!|^[^\s=]+\s+:|\\(u[[:xdigit:]]{4}|[:=]|$)`),
		"Java properties: --format properties decodes it, and --format lines does not",
	},
}

// maxLookalikeLine is the length in bytes beyond which only the two ends of a line are examined, because regular
// expressions are slow on large values.
const maxLookalikeLine = 1024

// describeLookalike describes the first line that suggests a format other than [Lines], or returns "" if there is none.
// INI takes precedence, because the lines before its first section may resemble dotenv. It never quotes the line, which
// often contains a password.
func describeLookalike(data []byte) (description string) {
	number := 0
	for line := range bytes.Lines(data) {
		number++
		line = bytes.TrimSpace(line)
		if !bytes.ContainsAny(line, "-:\"'\\![; \t") || line[0] == '#' {
			continue
		}

		if len(line) > maxLookalikeLine {
			line = slices.Concat(line[:maxLookalikeLine/2], line[len(line)-maxLookalikeLine/2:])
		}
		if iniLine.Match(line) {
			return fmt.Sprintf("line %d looks like INI or TOML, which no --format reads: %s", number, storeWholeAdvice)
		}
		for _, other := range lookalikes {
			if description == "" && other.pattern.Match(line) {
				description = fmt.Sprintf("line %d looks like %s", number, other.advice)
			}
		}
	}
	return description
}
