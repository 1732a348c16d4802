// Package spool keeps a process from waiting for the reader of its messages. [Writer] buffers them, and drops them
// if the buffer is full.
package spool

import (
	"bytes"
	"io"
	"sync"
	"time"

	"understudy.example/pkg/sys/wake"
)

const (
	// MaxPending bounds the bytes that a [Writer] buffers. It is enough for thousands of lines.
	MaxPending = 1 << 20
	// closeTimeout bounds how long [Writer.Close] waits for the last lines to be written.
	closeTimeout = time.Second
)

// Writer writes the lines of a log, and never blocks. Its methods may be called concurrently.
//
// Writing to stderr directly is dangerous: if the reader of the pipe stalls, each goroutine stops at its next log
// line. Heartbeats log nothing, so the process would look healthy while it does no work.
//
// So Write only appends to a bounded buffer, and one goroutine writes that buffer out, without holding the mutex. When
// the buffer is full, new lines are dropped and counted.
type Writer struct {
	out  io.Writer     // used only by run
	wake wake.Notifier // wakes run
	done chan struct{} // closed when run has returned

	mu            sync.Mutex // guards the fields below
	pending       []byte     // lines that run has not taken yet
	closed        bool
	dropped       int             // the number of lines that were dropped
	reportDropped func(lines int) // set by OnDropped; may be nil
}

// New returns a Writer that writes to out. The caller must close it.
func New(out io.Writer) *Writer {
	w := &Writer{out: out, wake: wake.NewNotifier(), done: make(chan struct{})}
	go w.run() // It ends after Close, or with the process if out blocks for ever.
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

// OnDropped sets a function that receives the number of newly dropped lines. It is called after the next successful
// write, so it may log.
func (w *Writer) OnDropped(report func(lines int)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.reportDropped = report
}

// Dropped returns how many lines were not written.
func (w *Writer) Dropped() int {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.dropped
}

// Close waits until all lines are written, but for a second at most. Later lines are dropped.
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

// run writes the buffered lines to out until the Writer is closed. It swaps two buffers, so that Write can fill one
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
		if err != nil { // The log's reader has exited, or its disk is full.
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
