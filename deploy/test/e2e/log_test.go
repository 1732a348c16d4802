package e2e

import (
	"bytes"
	"encoding/json"
	"os"

	"github.com/stretchr/testify/require"
)

// readLog returns the JSON lines in a process's log.
func (f *fixture) readLog(name string) []map[string]any {
	f.t.Helper()
	text, err := os.ReadFile(f.LogFile(name))
	require.NoError(f.t, err)
	var all []map[string]any
	for line := range bytes.Lines(text) {
		var fields map[string]any
		if json.Unmarshal(line, &fields) == nil {
			all = append(all, fields)
		}
	}
	return all
}

// awaitFailoverLog waits until the monitor logs one completed failover after the first skip lines. It returns that
// entry, which contains the step timings in milliseconds.
func (f *fixture) awaitFailoverLog(skip int) map[string]any {
	f.t.Helper()
	const message = "failover complete"
	f.await("the monitor logs the failover", func() bool { return len(f.findLogs("m1", skip, message)) > 0 })
	lines := f.findLogs("m1", skip, message)
	require.Len(f.t, lines, 1)
	return lines[0]
}

// findLogs returns the log entries with the given message, ignoring the first skip lines.
func (f *fixture) findLogs(name string, skip int, message string) []map[string]any {
	f.t.Helper()
	var found []map[string]any
	for _, line := range f.readLog(name)[skip:] {
		if line["message"] == message {
			found = append(found, line)
		}
	}
	return found
}
