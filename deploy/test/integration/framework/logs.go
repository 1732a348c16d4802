package framework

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

// LogBuffer collects the daemons' logs so that they can be printed if the test fails.
type LogBuffer struct {
	mu        sync.Mutex
	text      bytes.Buffer
	lastWrite time.Time // time of the latest line
}

// Write implements io.Writer.
func (l *LogBuffer) Write(b []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.lastWrite = time.Now()
	return l.text.Write(b)
}

// idleTime returns the age of the latest line.
func (l *LogBuffer) idleTime() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return time.Since(l.lastWrite)
}

// Logger returns a logger that writes to l, with virtual timestamps.
func (l *LogBuffer) Logger() zerolog.Logger {
	out := zerolog.ConsoleWriter{Out: l, NoColor: true, TimeFormat: "04:05.000"}
	return zerolog.New(out).Level(zerolog.InfoLevel).Hook(zerolog.HookFunc(func(e *zerolog.Event, _ zerolog.Level, _ string) {
		e.Str(zerolog.TimestampFieldName, time.Now().Format(time.RFC3339Nano)) // more precise than the default timestamp
	}))
}

// LogAction logs a test action among the daemons' lines.
func (l *LogBuffer) LogAction(text string) {
	_, _ = fmt.Fprintf(l, "%s ---- %s\n", time.Now().Format("04:05.000"), text) // cannot fail
}

// Count returns the number of lines that contain text.
func (l *LogBuffer) Count(text string) int {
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

// Matching returns the lines that match pattern.
func (l *LogBuffer) Matching(pattern *regexp.Regexp) (lines []string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for line := range strings.Lines(l.text.String()) {
		if pattern.MatchString(line) {
			lines = append(lines, line)
		}
	}
	return lines
}

// PrintIfFailed prints the logs if t has failed.
func (l *LogBuffer) PrintIfFailed(t *testing.T) {
	if t.Failed() {
		l.mu.Lock()
		defer l.mu.Unlock()
		_, _ = io.WriteString(t.Output(), l.text.String()) // cannot fail
	}
}

var (
	// WarningPattern matches the log lines of warnings and errors.
	WarningPattern = regexp.MustCompile(`Z (WRN|ERR) `)
	// secretPattern matches long IDs, fingerprints and fields with sensitive names.
	secretPattern    = regexp.MustCompile(`\b[0-9a-f]{16,}\b|(secret|password|token|key)=`)
	timestampPattern = regexp.MustCompile(`^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z [A-Z]{3} `)
)
