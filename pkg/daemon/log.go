package daemon

import (
	"encoding/json"
	"fmt"
	"io"
	"regexp"
	"time"
	"unicode/utf8"

	"github.com/rs/zerolog"

	"understudy.example/pkg/sys/spool"
)

// logTimeFormat is the log timestamp format: UTC with milliseconds.
const logTimeFormat = "2006-01-02T15:04:05.000Z"

// NewLogger returns a logger that writes to w. format is console (human-readable) or json (one object per line), and
// level is trace, debug, info, warn or error. w must be safe for concurrent use, like an [os.File]. If w is a
// [spool.Writer], the logger also reports dropped lines.
func NewLogger(w io.Writer, format, level string) (zerolog.Logger, error) {
	lvl, err := parseLevel(level)
	if err != nil {
		return zerolog.Nop(), err
	}
	out, _ := w.(*spool.Writer)
	switch format {
	case "json":
	case "console":
		w = Console(w)
	default:
		return zerolog.Nop(), fmt.Errorf("unknown log format %q: must be console or json", format)
	}
	log := zerolog.New(truncatingWriter{w}).Level(lvl).Hook(zerolog.HookFunc(addTimestamp))
	if out != nil {
		out.OnDropped(func(lines int) {
			log.Warn().Int("lines", lines).Msg("dropped log lines: output was blocked")
		})
	}
	return log, nil
}

func parseLevel(level string) (zerolog.Level, error) {
	switch level {
	case "trace", "debug", "info", "warn", "error":
		return zerolog.ParseLevel(level)
	}
	return zerolog.Disabled, fmt.Errorf("unknown log level %q: must be trace, debug, info, warn or error", level)
}

// addTimestamp timestamps a line. zerolog's own timestamp takes its format from a global variable.
func addTimestamp(e *zerolog.Event, _ zerolog.Level, _ string) {
	e.Str(zerolog.TimestampFieldName, time.Now().UTC().Format(logTimeFormat))
}

// Console returns a writer that converts JSON log lines, one per call, to the console format.
func Console(w io.Writer) io.Writer {
	return zerolog.ConsoleWriter{
		Out:             w,
		NoColor:         true,
		FormatTimestamp: func(v any) string { return fmt.Sprint(v) },
		// Human-readable fields come first. "audit" precedes all caller-supplied text so that filters can rely on it.
		FieldsOrder: []string{"audit", "user", "summary", zerolog.ErrorFieldName, "detail"},
	}
}

// longID matches a cluster, data directory or monitor ID, unless it is part of a path. Its first group preserves a
// map's name in a suggested command, which must work as logged.
var longID = regexp.MustCompile(`(--map [\w.-]+)|([^/\w][0-9a-f]{8})[0-9a-f]{24}\b`)

// maxLogStringBytes limits each string in a log line, in bytes, because many quote caller input.
const maxLogStringBytes = 1024

// jsonString matches a JSON string literal.
var jsonString = regexp.MustCompile(`"(?:[^"\\]|\\.)*"`)

// truncate shortens a JSON string to maxLogStringBytes encoded bytes. One input byte may encode to six.
func truncate(quoted []byte) []byte {
	for n := maxLogStringBytes - 1; len(quoted) > maxLogStringBytes; n-- { // Don't split an escape sequence or a character.
		if truncated := append(quoted[:n:n], `…"`...); json.Valid(truncated) && utf8.RuneStart(quoted[n]) {
			return truncated
		}
	}
	return quoted
}

// truncatingWriter truncates strings in log lines and abbreviates IDs to eight digits. Full IDs look like keys, so
// readers and secret scanners would report the log as a leak. This is done in the writer because most IDs are embedded
// in error messages, including the Raft library's.
type truncatingWriter struct{ w io.Writer }

// Write implements [io.Writer].
func (w truncatingWriter) Write(line []byte) (int, error) {
	short := line
	if len(line) > maxLogStringBytes {
		short = jsonString.ReplaceAllFunc(line, truncate)
	}
	if mayHaveID(short) {
		short = longID.ReplaceAll(short, []byte("$1$2"))
	}
	_, err := w.w.Write(short)
	return len(line), err
}

// mayHaveID reports whether line contains 32 consecutive hex digits. It is much faster than matching longID, which
// matters when a failover of many maps logs thousands of lines.
func mayHaveID(line []byte) bool {
	digits := 0
	for _, c := range line {
		digits++
		if (c < '0' || c > '9') && (c < 'a' || c > 'f') {
			digits = 0
		}
		if digits == 32 {
			return true
		}
	}
	return false
}

// FaultWarnDelay is how long a fault must persist before [FaultLog] logs it as a warning.
const FaultWarnDelay = 10 * time.Second

// FaultLog logs a fault that matters only if it persists, such as an unresponsive peer. Such faults occur briefly
// whenever a cluster starts or stops and should not alarm operators. The zero value means no fault. It is not safe for
// concurrent use.
type FaultLog struct {
	since      time.Time // when the fault started; zero if there is none
	lastReason string    // the reason last logged
	warned     bool      // whether the last line used the escalated level
}

// Event records that the fault is present and returns a log event for the caller to complete. The level is info,
// escalating to warn after [FaultWarnDelay]. If the same reason was last logged at the same level, it returns nil,
// which zerolog discards.
func (f *FaultLog) Event(log *zerolog.Logger, reason string) *zerolog.Event {
	return f.EventAt(log, zerolog.WarnLevel, reason)
}

// EventAt is like [FaultLog.Event] but escalates to level.
func (f *FaultLog) EventAt(log *zerolog.Logger, level zerolog.Level, reason string) *zerolog.Event {
	if f.since.IsZero() {
		f.since = time.Now()
	}
	warn := time.Since(f.since) >= FaultWarnDelay
	if reason == f.lastReason && warn == f.warned {
		return nil
	}
	f.lastReason, f.warned = reason, warn
	if warn {
		return log.WithLevel(level).Time("since", f.since.UTC())
	}
	return log.Info()
}

// Clear clears the fault and reports whether there was one.
func (f *FaultLog) Clear() bool {
	wasFaulty := !f.since.IsZero()
	*f = FaultLog{}
	return wasFaulty
}
