package daemon

import (
	"bytes"
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"understudy.example/pkg/sys/wake"
)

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

// registerOutput registers the metric of lines that were dropped. Without an output there is none.
func registerOutput(reg prometheus.Registerer, o *Output) error {
	if o == nil {
		return nil
	}
	dropped := prometheus.NewCounterFunc(prometheus.CounterOpts{
		Name: "understudy_log_lines_dropped_total",
		Help: "Lines that are missing in the log, because it was not read.",
	}, func() float64 { return float64(o.Dropped()) })
	if err := reg.Register(dropped); err != nil {
		return fmt.Errorf("register understudy_log_lines_dropped_total: %w", err)
	}
	return nil
}
