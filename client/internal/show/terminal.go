package show

import (
	"fmt"
	"io"
	"os"
	"strings"
	"unicode"
	"unicode/utf8"

	"golang.org/x/sys/unix"
)

// Terminal wraps w so that control codes are shown as escapes, if w is a terminal. Otherwise a value that another
// user has written could change the window's title, hide text, or type commands. Any other writer is returned as it
// is, so files, pipes and other devices get the exact bytes.
func Terminal(w io.Writer) io.Writer {
	if f, ok := w.(*os.File); ok {
		// Only a terminal has a window size. The file's mode would not tell it from a tape.
		if _, err := unix.IoctlGetWinsize(int(f.Fd()), unix.TIOCGWINSZ); err == nil {
			return terminal{w}
		}
	}
	return w
}

// IsTerminal reports whether w, which [Terminal] has returned, writes to a terminal.
func IsTerminal(w io.Writer) bool {
	_, ok := w.(terminal)
	return ok
}

// terminal is a writer that escapes control codes. Each Write must consist of whole characters.
type terminal struct{ w io.Writer }

func (t terminal) Write(b []byte) (int, error) {
	if _, err := io.WriteString(t.w, escapeControls(string(b))); err != nil {
		return 0, err
	}
	return len(b), nil
}

// escapeControls replaces control codes by escapes, as JSON writes them. Tabs and newlines stay. It also escapes
// bytes that are not UTF-8, because some terminals interpret single bytes from 0x80 on.
func escapeControls(text string) string {
	if !strings.ContainsFunc(text, isControl) {
		return text
	}
	var b strings.Builder
	for len(text) > 0 {
		r, n := utf8.DecodeRuneInString(text)
		switch {
		case r == utf8.RuneError && n == 1:
			fmt.Fprintf(&b, `\x%02x`, text[0])
		case r != utf8.RuneError && isControl(r):
			fmt.Fprintf(&b, `\u%04x`, r)
		default:
			b.WriteString(text[:n])
		}
		text = text[n:]
	}
	return b.String()
}

// isControl reports whether a terminal may interpret r instead of showing it. That includes utf8.RuneError, which
// stands for a byte that is not UTF-8.
func isControl(r rune) bool {
	return (unicode.IsControl(r) && r != '\n' && r != '\t') || r == utf8.RuneError
}

// oneLine replaces tabs and line breaks by spaces, and escapes the other control codes.
func oneLine(text string) string {
	return escapeControls(strings.NewReplacer("\t", " ", "\n", " ", "\r", " ").Replace(text))
}
