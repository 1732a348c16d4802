// Package spool keeps a process from blocking on its log output. [Writer] buffers lines and drops them when the buffer
// is full.
//
// The package may import only pkg/kv, pkg/sys, pkg/protocol and pkg/problem.
package spool

import (
	"bytes"
	"io"
	"sync"
	"time"

	"understudy.example/pkg/sys/wake"
)

const (
	// MaxPending is the size of a [Writer]'s buffer in bytes, enough for thousands of lines.
	MaxPending = 1 << 20
	// closeTimeout limits how long [Writer.Close] waits to flush.
	closeTimeout = time.Second
)

// Writer is a non-blocking log writer. It is safe for concurrent use.
//
// Writing directly to stderr is dangerous: if the pipe's reader stalls, every goroutine blocks at its next log line.
// Heartbeats do not log, so the process would look healthy while doing no work.
//
// Write therefore only appends to a bounded buffer, which a background goroutine flushes without holding the mutex.
// When the buffer is full, new lines are dropped and counted.
type Writer struct {
	out  io.Writer     // used only by run
	wake wake.Notifier // wakes run
	done chan struct{} // closed when run has returned

	mu            sync.Mutex // guards the fields below
	pending       []byte     // lines not yet taken by run
	closed        bool
	dropped       int             // number of dropped lines
	reportDropped func(lines int) // set by OnDropped; may be nil
}

// New returns a Writer that writes to out. The caller must close it.
func New(out io.Writer) *Writer {
	w := &Writer{out: out, wake: wake.NewNotifier(), done: make(chan struct{})}
	go w.run() // Exits after Close, or with the process if out blocks forever.
	return w
}

// Write buffers whole lines, or drops them if the buffer is full. It never fails.
func (w *Writer) Write(lines []byte) (int, error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.closed || len(w.pending)+len(lines) > MaxPending {
		w.dropped += bytes.Count(lines, []byte("\n"))
		return len(lines), nil
	}
	w.pending = append(w.pending, lines...)
	w.wake.Notify()
	return len(lines), nil
}

// OnDropped sets a callback that receives the number of newly dropped lines. It is called after the next successful
// write, so it may log.
func (w *Writer) OnDropped(report func(lines int)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.reportDropped = report
}

// Dropped returns the total number of dropped lines.
func (w *Writer) Dropped() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.dropped
}

// Close flushes the buffer, waiting at most a second. Lines written afterwards are dropped.
func (w *Writer) Close() {
	w.mu.Lock()
	w.closed = true
	w.wake.Notify()
	w.mu.Unlock()
	select {
	case <-w.done:
	case <-time.After(closeTimeout):
	}
}

// run flushes buffered lines to out until the Writer is closed. It double-buffers, so that Write can fill one buffer
// while the other is being written.
func (w *Writer) run() {
	defer close(w.done)
	var lines []byte
	reported := 0
	for range w.wake {
		w.mu.Lock()
		lines, w.pending = w.pending, lines[:0]
		closed := w.closed
		w.mu.Unlock()
		_, err := w.out.Write(lines)
		w.mu.Lock()
		if err != nil { // The log's reader has exited or its disk is full.
			w.dropped += bytes.Count(lines, []byte("\n"))
		}
		dropped, report := w.dropped, w.reportDropped
		w.mu.Unlock()
		if closed {
			return
		}
		if err == nil && report != nil && dropped > reported {
			report(dropped - reported)
			reported = dropped
		}
	}
}
