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

// Terminal wraps w to escape control characters if it is a terminal. Otherwise, a value written by another user could
// set the window title, hide text or inject commands. Other writers are returned unchanged, so files, pipes and devices
// receive the exact bytes.
func Terminal(w io.Writer) io.Writer {
	if f, ok := w.(*os.File); ok {
		// Only terminals have a window size. The file mode cannot distinguish a terminal from a tape drive.
		if _, err := unix.IoctlGetWinsize(int(f.Fd()), unix.TIOCGWINSZ); err == nil {
			return terminal{w}
		}
	}
	return w
}

// IsTerminal reports whether w, a result of [Terminal], writes to a terminal.
func IsTerminal(w io.Writer) bool {
	_, ok := w.(terminal)
	return ok
}

// terminal is a writer that escapes control characters. A Write must not split a character.
type terminal struct{ w io.Writer }

func (t terminal) Write(b []byte) (int, error) {
	if _, err := io.WriteString(t.w, escapeControls(string(b))); err != nil {
		return 0, err
	}
	return len(b), nil
}

// escapeControls replaces control characters other than tab and newline with JSON escapes. It also escapes invalid
// UTF-8, because some terminals interpret single bytes of 0x80 and above.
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

// isControl reports whether a terminal may interpret r rather than display it. This includes utf8.RuneError, which
// represents invalid UTF-8.
func isControl(r rune) bool {
	return (unicode.IsControl(r) && r != '\n' && r != '\t') || r == utf8.RuneError
}

// oneLine replaces tabs and line breaks with spaces, and escapes other control characters.
func oneLine(text string) string {
	return escapeControls(strings.NewReplacer("\t", " ", "\n", " ", "\r", " ").Replace(text))
}
