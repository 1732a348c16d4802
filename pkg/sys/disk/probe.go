package disk

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/sys/wake"
)

const (
	// CheckInterval is the interval between [Probe] rounds.
	CheckInterval = time.Second
	// MaxIdle is how long the process may go without a write before a [Probe] performs one. It slightly exceeds the
	// one-minute interval between registry generations, or an idle process would write twice a minute.
	MaxIdle = time.Minute + CheckInterval
	// resultTTL is how long [Probe.Test] reuses the result of a write, so that a switchover of hundreds of maps needs
	// few writes.
	resultTTL = 100 * time.Millisecond
)

// Probe detects a stalled or failed disk before the process has real data to write. It is safe for concurrent use.
//
// Only an fsynced write proves that a disk works, but ext4 amplifies the smallest one to 20 KiB, and one per second
// would wear out an SD card. Most rounds therefore only open a file and write zero bytes. That never reaches the
// device, but fails or blocks if the file system is read-only, shut down or frozen.
//
// A round also performs a real write if:
//   - The process has not written for [MaxIdle], which happens only when no new registry generations arrive.
//   - The disk is about to be needed, or another write has failed.
//   - The previous round failed. Only a write clears a failure, so a repair is detected in the next round.
//
// See "Disk probe" in PROTOCOL.md.
type Probe struct {
	opts           ProbeOptions
	writeNow       wake.Notifier // triggers an immediate write round
	writeRequested atomic.Bool   // the next periodic round must write
	roundDone      wake.Signal   // sent after each round

	mu         sync.Mutex // guards the fields below; never held during I/O
	lastWrite  time.Time  // time of the process's last successful write
	lastTest   time.Time  // start of the last round that wrote or failed
	roundStart time.Time  // start of the current round; zero if none is running
	result     error      // result of the last round
	failure    error      // returned by Failure
}

// ProbeOptions configures a [Probe]. The callbacks are called from a single goroutine.
type ProbeOptions struct {
	FS   FS
	File string // an existing file, opened but not modified by checks
	// Ready is called at the start of each round, and aborts the round if it returns an error. It may perform I/O.
	Ready func() error
	// Write performs a small write and fsyncs it.
	Write func() error
}

// NewProbe returns a Probe. Call [Probe.Run] to start it.
func NewProbe(o ProbeOptions) *Probe { return &Probe{opts: o, writeNow: wake.NewNotifier()} }

// Run performs rounds and passes each result to onResult, until ctx is done or onResult returns an error, which Run
// returns.
func (p *Probe) Run(ctx context.Context, onResult func(result error) error) error {
	for {
		forceWrite := true
		select {
		case <-ctx.Done():
			return nil
		case <-p.writeNow:
		case <-time.After(wake.Until(CheckInterval)):
			forceWrite = p.writeRequested.Swap(false)
		}
		if err := onResult(p.runRound(forceWrite)); err != nil {
			return err
		}
	}
}

func (p *Probe) runRound(forceWrite bool) error {
	p.mu.Lock()
	p.roundStart = time.Now()
	shouldWrite := forceWrite || p.result != nil || time.Since(p.lastWrite) >= MaxIdle
	p.mu.Unlock()

	err := p.runSteps(shouldWrite)

	defer p.roundDone.Broadcast()
	p.mu.Lock()
	defer p.mu.Unlock()
	if shouldWrite || err != nil {
		p.lastTest = p.roundStart
	}
	if shouldWrite && err == nil {
		p.lastWrite = p.roundStart
	}
	if !IsFull(err) && !IsOutOfDescriptors(err) && !errors.Is(err, ErrGone) {
		p.failure = err
	}
	p.roundStart, p.result = time.Time{}, err
	return err
}

// runSteps performs the I/O of a round.
func (p *Probe) runSteps(shouldWrite bool) error {
	if err := p.opts.Ready(); err != nil {
		return err
	}
	if err := p.check(); err != nil {
		return err
	}
	if !shouldWrite {
		return nil
	}
	return p.opts.Write()
}

// check tests whether the file system would accept a write.
func (p *Probe) check() error {
	f, err := p.opts.FS.OpenFile("disk check", p.opts.File, os.O_WRONLY, 0)
	if errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%s: %w", p.opts.File, ErrGone)
	}
	if IsOutOfDescriptors(err) {
		return nil // The write may not need a descriptor and must still be attempted.
	}
	if err != nil {
		return err
	}
	_, err = f.Write(nil)
	return errors.Join(err, f.Close())
}

// WriteSoon makes the next periodic round, within [CheckInterval], perform a write.
func (p *Probe) WriteSoon() { p.writeRequested.Store(true) }

// WriteNow triggers a write round without waiting for it.
func (p *Probe) WriteNow() { p.writeNow.Notify() }

// Test blocks until a write round has completed, so that Failure is up to date. It returns ctx.Err() if ctx is done
// first.
func (p *Probe) Test(ctx context.Context) error {
	since := time.Now().Add(-resultTTL)
	for first := true; ; first = false {
		roundDone := p.roundDone.Next()
		p.mu.Lock()
		tested := p.lastTest.After(since)
		p.mu.Unlock()
		if tested {
			return nil
		}
		if first {
			p.WriteNow()
		}
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-roundDone:
		}
	}
}

// RecordWrite records the result of one of the process's own fsynced writes. A success lets the probe skip its own
// write, and a failure triggers one immediately.
func (p *Probe) RecordWrite(err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case err == nil:
		p.lastWrite = time.Now()
	case p.result == nil: // Otherwise every round already writes, and a retrying caller must not add more.
		p.WriteNow()
	}
}

// StallDuration returns how long the current round has been blocked on the disk, or 0 if none is running.
func (p *Probe) StallDuration() time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.roundStart.IsZero() {
		return 0
	}
	return time.Since(p.roundStart)
}

// Result returns the last round's error.
func (p *Probe) Result() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.result
}

// Failure returns the reason the disk is considered failed, or nil. A failed round sets it and a successful write
// clears it. Running out of space or file descriptors, and [ErrGone], say nothing about the disk's health and leave it
// unchanged.
func (p *Probe) Failure() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.failure
}
