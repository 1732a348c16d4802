package main

import (
	"io"
	"os"
	"sync"
)

// erase empties the line of the cursor.
const erase = "\r\x1b[K"

// footer is a terminal whose last line is replaced again and again. Its methods may be called
// concurrently.
type footer struct {
	mu   sync.Mutex // guards the fields below
	w    io.Writer
	line string // "": there is none
}

// isTerminal returns true if a footer can be shown in f.
func isTerminal(f *os.File) bool {
	info, err := f.Stat()
	return err == nil && info.Mode()&os.ModeCharDevice != 0 && os.Getenv("TERM") != "dumb"
}

// Write writes above the last line. While there is one, lines must be whole.
func (f *footer) Write(lines []byte) (int, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.line == "" {
		return f.w.Write(lines)
	}
	_, err := io.WriteString(f.w, erase+string(lines)+f.line)
	return len(lines), err
}

// show replaces the last line.
func (f *footer) show(line string) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if line != f.line {
		f.line = line
		_, _ = io.WriteString(f.w, erase+line) // the cluster runs on without a terminal
	}
}
