package main

import (
	"io"
	"os"
	"sync"
)

// eraseLine clears the current terminal line.
const eraseLine = "\r\x1b[K"

// footer is a terminal writer that maintains a status line below all other output. It is safe for concurrent use.
type footer struct {
	mu   sync.Mutex // guards the fields below
	w    io.Writer
	line string // "" if there is no status line
}

// isTerminal reports whether f is a terminal that can show a status line.
func isTerminal(f *os.File) bool {
	info, err := f.Stat()
	return err == nil && info.Mode()&os.ModeCharDevice != 0 && os.Getenv("TERM") != "dumb"
}

// Write writes above the status line. While a status line is shown, lines must end with a newline.
func (f *footer) Write(lines []byte) (int, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.line == "" {
		return f.w.Write(lines)
	}
	_, err := io.WriteString(f.w, eraseLine+string(lines)+f.line)
	return len(lines), err
}

// show replaces the status line. An empty line removes it.
func (f *footer) show(line string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if line != f.line {
		f.line = line
		_, _ = io.WriteString(f.w, eraseLine+line) // the cluster must survive losing its terminal
	}
}
