package daemon

import (
	"bytes"
	"fmt"
	"io"
	"regexp"
	"sync"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/sys/wake"
)

// logTime is the form of a log line's time: UTC, milliseconds.
const logTime = "2006-01-02T15:04:05.000Z"

// NewLogger returns a logger that writes to w. The format is console (for people) or json (one
// object per line). The level is trace, debug, info, warn or error. w must be safe for
// concurrent use, like an [os.File]. If it is an [Output], the log also says how many lines it has
// dropped.
func NewLogger(w io.Writer, format, level string) (zerolog.Logger, error) {
	lvl, err := parseLevel(level)
	if err != nil {
		return zerolog.Nop(), err
	}
	out, _ := w.(*Output)
	switch format {
	case "json":
	case "console":
		w = Console(w)
	default:
		return zerolog.Nop(), fmt.Errorf("log format %q is not known: console or json", format)
	}
	log := zerolog.New(shortIDs{w}).Level(lvl).Hook(zerolog.HookFunc(stamp))
	if out != nil {
		out.onDropped(func(lines int) {
			log.Warn().Int("lines", lines).Msg("lines of the log are missing, because it was not read")
		})
	}
	return log, nil
}

func parseLevel(level string) (zerolog.Level, error) {
	switch level {
	case "trace", "debug", "info", "warn", "error":
		return zerolog.ParseLevel(level)
	}
	return zerolog.Disabled, fmt.Errorf("log level %q is not known: trace, debug, info, warn or error", level)
}

// stamp adds the time. zerolog's own timestamp would take its format from a global variable.
func stamp(e *zerolog.Event, _ zerolog.Level, _ string) {
	e.Str(zerolog.TimestampFieldName, time.Now().UTC().Format(logTime))
}

// Console returns a writer that converts JSON log lines, one per call, to the console format.
func Console(w io.Writer) io.Writer {
	return zerolog.ConsoleWriter{
		Out:             w,
		NoColor:         true,
		FormatTimestamp: func(v any) string { return fmt.Sprint(v) },
		FieldsOrder:     []string{"summary", zerolog.ErrorFieldName, "detail"}, // what people read comes first
	}
}

// longID matches the id of a cluster, a data directory or a monitor, unless it is part of a path.
var longID = regexp.MustCompile(`([^/\w][0-9a-f]{8})[0-9a-f]{24}\b`)

// shortIDs cuts ids to eight digits. In full they look like keys, and people and scanners take the log
// for a leak. They are cut here, because most are in the texts of errors, also in those of Raft.
type shortIDs struct{ w io.Writer }

func (s shortIDs) Write(line []byte) (int, error) {
	short := line
	if mayHaveID(line) {
		short = longID.ReplaceAll(line, []byte("$1"))
	}
	_, err := s.w.Write(short)
	return len(line), err
}

// mayHaveID returns true if a line has 32 hexadecimal digits in a row. It is much quicker than longID, which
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

const (
	// maxWaiting bounds what waits to be written, in bytes: thousands of lines.
	maxWaiting = 1 << 20
	// closeWithin bounds how long the last lines may take.
	closeWithin = time.Second
)

// Output writes the lines of a log in the background. Its callers never wait: if the log is not
// read, new lines are dropped and counted. Otherwise a process would stop at its next line, and
// still send heartbeats. Its methods may be called concurrently.
type Output struct {
	w     io.Writer // only write uses it
	wake  wake.Bell
	ended chan struct{}

	mu      sync.Mutex // guards the fields below
	waiting []byte
	closed  bool
	dropped int             // lines
	missing func(lines int) // see onDropped; may be nil
}

// NewOutput returns an output to w. Close ends it.
func NewOutput(w io.Writer) *Output {
	o := &Output{w: w, wake: wake.NewBell(), ended: make(chan struct{})}
	go o.write() // ends with Close, or with the process if w never answers
	return o
}

// Write takes whole lines. It never fails.
func (o *Output) Write(lines []byte) (int, error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.closed || len(o.waiting)+len(lines) > maxWaiting {
		o.dropped += bytes.Count(lines, []byte("\n"))
		return len(lines), nil
	}
	o.waiting = append(o.waiting, lines...)
	o.wake.Ring()
	return len(lines), nil
}

// onDropped has missing called when lines were dropped and others can be written again.
func (o *Output) onDropped(missing func(lines int)) {
	o.mu.Lock()
	defer o.mu.Unlock()
	o.missing = missing
}

// Dropped returns how many lines were not written.
func (o *Output) Dropped() int {
	o.mu.Lock()
	defer o.mu.Unlock()
	return o.dropped
}

// Close waits until all lines are written, but for a second at most. Later lines are dropped.
func (o *Output) Close() {
	o.mu.Lock()
	o.closed = true
	o.wake.Ring()
	o.mu.Unlock()
	select {
	case <-o.ended:
	case <-time.After(closeWithin):
	}
}

func (o *Output) write() {
	defer close(o.ended)
	var lines []byte
	said := 0
	for range o.wake {
		o.mu.Lock()
		lines, o.waiting = o.waiting, lines[:0]
		closed := o.closed
		o.mu.Unlock()
		_, err := o.w.Write(lines)
		o.mu.Lock()
		if err != nil { // the log's reader has ended, or its disk is full
			o.dropped += bytes.Count(lines, []byte("\n"))
		}
		dropped, missing := o.dropped, o.missing
		o.mu.Unlock()
		if closed {
			return
		}
		if err == nil && missing != nil && dropped > said {
			missing(dropped - said)
			said = dropped
		}
	}
}

// Patience is how long a fault that [Lasting] logs must last to be a warning.
const Patience = 10 * time.Second

// Lasting logs a fault that every start and stop of a cluster has for a moment, such as another
// process that does not answer. The zero value has no fault. It is for one goroutine.
type Lasting struct {
	since  time.Time
	logged string
	warned bool
}

// Event notes that the fault is there, and returns the line to write: an info at first, a warning
// after [Patience]. It is nil, which writes nothing, if the same reason was logged at that level.
func (l *Lasting) Event(log *zerolog.Logger, reason string) *zerolog.Event {
	return l.EventAt(log, zerolog.WarnLevel, reason)
}

// EventAt is [Lasting.Event] with another level in place of the warning.
func (l *Lasting) EventAt(log *zerolog.Logger, level zerolog.Level, reason string) *zerolog.Event {
	if l.since.IsZero() {
		l.since = time.Now()
	}
	warn := time.Since(l.since) >= Patience
	if reason == l.logged && warn == l.warned {
		return nil
	}
	if l.logged, l.warned = reason, warn; warn {
		return log.WithLevel(level).Time("since", l.since.UTC())
	}
	return log.Info()
}

// End notes that the fault is gone, and returns true if there was one.
func (l *Lasting) End() bool {
	was := !l.since.IsZero()
	*l = Lasting{}
	return was
}
