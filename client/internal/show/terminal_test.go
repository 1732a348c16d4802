package show

import (
	"bytes"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol/registry"
)

func TestTerminal_EscapesControlCodes(t *testing.T) {
	for input, want := range map[string]string{
		"plain\ttext\nÄ €\ufffd":   "plain\ttext\nÄ €\ufffd",
		"\x1b]0;title\a":           `\u001b]0;title\u0007`,
		"a\rb\x00\x7f":             `a\u000db\u0000\u007f`,
		"\u009b2J":                 `\u009b2J`,
		"\x9b2J \xe2\x82 \xff\x1b": `\x9b2J \xe2\x82 \xff\u001b`,
	} {
		var b bytes.Buffer
		n, err := terminal{&b}.Write([]byte(input))
		require.NoError(t, err)
		require.Equal(t, len(input), n)
		require.Equal(t, want, b.String())
	}
}

func TestTerminal_WrapsOnlyTerminals(t *testing.T) {
	device, err := os.OpenFile(os.DevNull, os.O_WRONLY, 0) // a character device, like a backup tape
	require.NoError(t, err)
	defer func() { require.NoError(t, device.Close()) }()
	require.Equal(t, device, Terminal(device))
	file, err := os.Create(filepath.Join(t.TempDir(), "file"))
	require.NoError(t, err)
	defer func() { require.NoError(t, file.Close()) }()
	require.Equal(t, file, Terminal(file))
	var b bytes.Buffer
	require.Equal(t, &b, Terminal(&b))

	if runtime.GOOS != "linux" {
		t.Skip("/dev/ptmx may not be a terminal outside Linux")
	}
	tty, err := os.OpenFile("/dev/ptmx", os.O_RDWR|syscall.O_NOCTTY, 0)
	if err != nil {
		t.Skip(err)
	}
	defer func() { require.NoError(t, tty.Close()) }()
	require.Equal(t, terminal{tty}, Terminal(tty))
}

// Human-readable output is always escaped, because it may be piped to a terminal later.
func TestTextOutput_EscapesControlCodes(t *testing.T) {
	var b strings.Builder
	rows := newTable(&b, "A", "B")
	rows.row("\x1b[2J", "two\nlines")
	require.NoError(t, rows.flush())
	require.NoError(t, ChangeLine(&b, "1", "set", "k\x1b", []byte("v\x1b\r\n")))
	require.NoError(t, HistoryLine(&b, registry.HistoryEvent{Note: "\x1b"}))
	require.NotContains(t, b.String(), "\x1b")
	require.Contains(t, b.String(), `\u001b[2J`)
	require.Contains(t, b.String(), "two lines")
	require.Contains(t, b.String(), `= "v\x1b\r\n"`)
}
