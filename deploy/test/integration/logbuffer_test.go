package integration

import (
	"bytes"
	"fmt"
	"io"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/rs/zerolog"
)

// logBuffer collects what the daemons log, to be shown if the test fails.
type logBuffer struct {
	mu   sync.Mutex
	text bytes.Buffer
	last time.Time // of the newest line
}

// Write implements io.Writer.
func (l *logBuffer) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.last = time.Now()
	return l.text.Write(b)
}

// idleTime returns how old the newest line is.
func (l *logBuffer) idleTime() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return time.Since(l.last)
}

func (l *logBuffer) logger() zerolog.Logger {
	out := zerolog.ConsoleWriter{Out: l, NoColor: true, TimeFormat: "04:05.000"}
	return zerolog.New(out).Level(zerolog.InfoLevel).Hook(zerolog.HookFunc(func(e *zerolog.Event, _ zerolog.Level, _ string) {
		e.Str(zerolog.TimestampFieldName, time.Now().Format(time.RFC3339Nano)) // finer than the logger's own
	}))
}

// note writes what the test does between what the daemons say.
func (l *logBuffer) note(text string) {
	_, _ = fmt.Fprintf(l, "%s ---- %s\n", time.Now().Format("04:05.000"), text) // it cannot fail
}

// count counts the lines that hold a text.
func (l *logBuffer) count(text string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	n := 0
	for line := range strings.Lines(l.text.String()) {
		if strings.Contains(line, text) {
			n++
		}
	}
	return n
}

// matching returns the lines that match.
func (l *logBuffer) matching(pattern *regexp.Regexp) (lines []string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for line := range strings.Lines(l.text.String()) {
		if pattern.MatchString(line) {
			lines = append(lines, line)
		}
	}
	return lines
}

func (l *logBuffer) printIfFailed(t *testing.T) {
	if t.Failed() {
		l.mu.Lock()
		defer l.mu.Unlock()
		_, _ = io.WriteString(t.Output(), l.text.String()) // it cannot fail
	}
}
