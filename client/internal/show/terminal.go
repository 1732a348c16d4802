package show

import (
	"fmt"
	"io"
	"io/fs"
	"os"
	"strings"
	"unicode"
	"unicode/utf8"
)

// Terminal returns w, or if that is a terminal, a writer to it that shows control codes instead of
// sending them. Otherwise a value that another user has written could change the window's title,
// hide text, or type commands. Files and pipes get the exact bytes.
func Terminal(w io.Writer) io.Writer {
	if f, ok := w.(*os.File); ok {
		if info, err := f.Stat(); err == nil && info.Mode()&fs.ModeCharDevice != 0 {
			return terminal{w}
		}
	}
	return w
}

type terminal struct{ w io.Writer }

func (t terminal) Write(b []byte) (int, error) {
	if _, err := io.WriteString(t.w, visible(string(b))); err != nil {
		return 0, err
	}
	return len(b), nil
}

// visible replaces control codes by their numbers, as JSON writes them. Tabs and newlines stay. Some
// terminals obey single bytes from 0x80 on, too, so bytes that are not UTF-8 are replaced.
func visible(text string) string {
	if !strings.ContainsFunc(text, isCode) {
		return text
	}
	var b strings.Builder
	for len(text) > 0 {
		r, n := utf8.DecodeRuneInString(text)
		switch {
		case r == utf8.RuneError && n == 1:
			fmt.Fprintf(&b, `\x%02x`, text[0])
		case r != utf8.RuneError && isCode(r):
			fmt.Fprintf(&b, `\u%04x`, r)
		default:
			b.WriteString(text[:n])
		}
		text = text[n:]
	}
	return b.String()
}

// isCode reports whether a terminal may obey r, or the byte that is not UTF-8 and comes as utf8.RuneError.
func isCode(r rune) bool {
	return unicode.IsControl(r) && r != '\n' && r != '\t' || r == utf8.RuneError
}

// oneLine replaces characters that would break the line, and control codes.
func oneLine(text string) string {
	return visible(strings.NewReplacer("\t", " ", "\n", " ", "\r", " ").Replace(text))
}
