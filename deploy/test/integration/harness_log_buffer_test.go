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

// logBuffer collects the daemons' logs so that they can be printed if the test fails.
type logBuffer struct {
	mu        sync.Mutex
	text      bytes.Buffer
	lastWrite time.Time // time of the latest line
}

// Write implements io.Writer.
func (l *logBuffer) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lastWrite = time.Now()
	return l.text.Write(b)
}

// idleTime returns the age of the latest line.
func (l *logBuffer) idleTime() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return time.Since(l.lastWrite)
}

func (l *logBuffer) logger() zerolog.Logger {
	out := zerolog.ConsoleWriter{Out: l, NoColor: true, TimeFormat: "04:05.000"}
	return zerolog.New(out).Level(zerolog.InfoLevel).Hook(zerolog.HookFunc(func(e *zerolog.Event, _ zerolog.Level, _ string) {
		e.Str(zerolog.TimestampFieldName, time.Now().Format(time.RFC3339Nano)) // more precise than the default timestamp
	}))
}

// logAction logs a test action among the daemons' lines.
func (l *logBuffer) logAction(text string) {
	_, _ = fmt.Fprintf(l, "%s ---- %s\n", time.Now().Format("04:05.000"), text) // cannot fail
}

// count returns the number of lines that contain text.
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

// matching returns the lines that match pattern.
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
		_, _ = io.WriteString(t.Output(), l.text.String()) // cannot fail
	}
}
