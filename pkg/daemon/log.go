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

// logTimeFormat is the format of a log line's time: UTC, with milliseconds.
const logTimeFormat = "2006-01-02T15:04:05.000Z"

// NewLogger returns a logger that writes to w. The format is console (for people) or json (one object per line). The
// level is trace, debug, info, warn or error. w must be safe for concurrent use, like an [os.File]. If w is a
// [spool.Writer], the logger also reports how many lines it has dropped.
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
	log := zerolog.New(shortener{w}).Level(lvl).Hook(zerolog.HookFunc(addTimestamp))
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

// addTimestamp adds the time to a line. zerolog's own timestamp would take its format from a global variable.
func addTimestamp(e *zerolog.Event, _ zerolog.Level, _ string) {
	e.Str(zerolog.TimestampFieldName, time.Now().UTC().Format(logTimeFormat))
}

// Console returns a writer that converts JSON log lines, one per call, to the console format.
func Console(w io.Writer) io.Writer {
	return zerolog.ConsoleWriter{
		Out:             w,
		NoColor:         true,
		FormatTimestamp: func(v any) string { return fmt.Sprint(v) },
		// The fields for people come first. "audit" precedes all text of callers, so that a filter can rely on it.
		FieldsOrder: []string{"audit", "user", "summary", zerolog.ErrorFieldName, "detail"},
	}
}

// longID matches the id of a cluster, a data directory or a monitor, unless it is part of a path.
var longID = regexp.MustCompile(`([^/\w][0-9a-f]{8})[0-9a-f]{24}\b`)

// maxLogText bounds each text in a log line, in bytes, because many quote what a caller has sent.
const maxLogText = 1024

// jsonString matches a string in a JSON text.
var jsonString = regexp.MustCompile(`"(?:[^"\\]|\\.)*"`)

// truncate cuts a JSON string to maxLogText bytes of its encoded form, where a byte may take six.
func truncate(quoted []byte) []byte {
	for n := maxLogText - 1; len(quoted) > maxLogText; n-- { // The cut must not split an escape sequence or a character.
		if cut := append(quoted[:n:n], `…"`...); json.Valid(cut) && utf8.RuneStart(quoted[n]) {
			return cut
		}
	}
	return quoted
}

// shortener truncates the texts in log lines, and cuts ids to eight digits. Full ids look like keys, so people and
// secret scanners would report the log as a leak. The writer does this for all callers, because most ids are inside the
// texts of errors, including those of the Raft library.
type shortener struct{ w io.Writer }

// Write implements [io.Writer].
func (s shortener) Write(line []byte) (int, error) {
	short := line
	if len(line) > maxLogText {
		short = jsonString.ReplaceAllFunc(line, truncate)
	}
	if mayHaveID(short) {
		short = longID.ReplaceAll(short, []byte("$1"))
	}
	_, err := s.w.Write(short)
	return len(line), err
}

// mayHaveID reports whether line has 32 hexadecimal digits in a row. It is much faster than matching longID, which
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

// FaultWarnDelay is how long a fault must last before [FaultLog] logs it as a warning.
const FaultWarnDelay = 10 * time.Second

// FaultLog logs a fault that matters only if it lasts, such as another process that does not answer. Every start and
// stop of a cluster has such faults for a moment, and they should not alarm an operator. The zero value means that
// there is no fault. It is not safe for concurrent use.
type FaultLog struct {
	since      time.Time // when the fault began; zero if there is none
	lastReason string    // the reason in the last line
	warned     bool      // whether the last line had the raised level
}

// Event notes that the fault is present, and returns the log event for the caller to complete. Its level is info at
// first, and warning after [FaultWarnDelay]. If the same reason was last logged at the same level, the event is nil, which
// zerolog discards.
func (f *FaultLog) Event(log *zerolog.Logger, reason string) *zerolog.Event {
	return f.EventAt(log, zerolog.WarnLevel, reason)
}

// EventAt is [FaultLog.Event] with another level in place of the warning.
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

// End notes that the fault is gone, and reports whether there was one.
func (f *FaultLog) End() bool {
	was := !f.since.IsZero()
	*f = FaultLog{}
	return was
}
