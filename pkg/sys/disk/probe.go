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
	// CheckInterval is the time between two rounds of a [Probe].
	CheckInterval = time.Second
	// MaxIdle is the time without a write after which a [Probe] makes one. It is a little more than the minute between
	// two stamps of the registry. Otherwise an idle process would write twice in each minute.
	MaxIdle = time.Minute + CheckInterval
	// resultTTL is how long the result of a write answers [Probe.Test]. So a switchover of hundreds of maps costs
	// few writes.
	resultTTL = 100 * time.Millisecond
)

// Probe notices a disk that hangs or has failed, before a process has real data to write. Its methods may be called
// concurrently.
//
// Only a synced write shows that a disk works. But ext4 turns the smallest one into 20 KiB, and one each second wears
// an SD card out. So most rounds only check: they open a file for writing, and write no bytes to it. That does not
// reach the device, and fails or waits if the file system is read-only, shut down or frozen.
//
// A round also writes in these cases:
//   - The process has written nothing for [MaxIdle]. That happens only if the stamps of the registry stay away.
//   - The disk is about to be needed, or another write has failed.
//   - The last round has failed. Only a write ends a failure, and so a repair shows in the next round.
//
// See "A failed disk" in pkg/protocol/DESIGN.md.
type Probe struct {
	opts      ProbeOptions
	demanded  wake.Notifier // starts a round at once, which writes
	wanted    atomic.Bool   // the next regular round must write
	roundDone wake.Signal   // is sent after each round

	mu         sync.Mutex // guards the fields below, and is never held during I/O
	wroteAt    time.Time  // when a write of the process last succeeded
	testedAt   time.Time  // when the last round began that has written or failed
	roundStart time.Time  // when the running round began; zero if none is running
	result     error      // of the last round
	failure    error      // the result of Failure
}

// ProbeOptions say how a [Probe] uses the disk. It calls the functions from one goroutine.
type ProbeOptions struct {
	FS   FS
	File string // an existing file, which the checks open and do not change
	// Ready begins each round, and ends it if it returns an error. It may use the disk.
	Ready func() error
	// Write makes a small write, and syncs it.
	Write func() error
}

// NewProbe returns a probe, which [Probe.Run] starts.
func NewProbe(o ProbeOptions) *Probe { return &Probe{opts: o, demanded: wake.NewNotifier()} }

// Run makes rounds, and passes the result of each to after. It ends with ctx, or returns the first error of after.
func (p *Probe) Run(ctx context.Context, after func(result error) error) error {
	for {
		wanted := true
		select {
		case <-ctx.Done():
			return nil
		case <-p.demanded:
		case <-time.After(wake.Until(CheckInterval)):
			wanted = p.wanted.Swap(false)
		}
		if err := after(p.runRound(wanted)); err != nil {
			return err
		}
	}
}

func (p *Probe) runRound(wanted bool) error {
	p.mu.Lock()
	p.roundStart = time.Now()
	writes := wanted || p.result != nil || time.Since(p.wroteAt) >= MaxIdle
	p.mu.Unlock()

	err := p.opts.Ready()
	if err == nil {
		err = p.check()
	}
	if err == nil && writes {
		err = p.opts.Write()
	}

	defer p.roundDone.Send()
	p.mu.Lock()
	defer p.mu.Unlock()
	if writes || err != nil {
		p.testedAt = p.roundStart
	}
	if writes && err == nil {
		p.wroteAt = p.roundStart
	}
	if !IsFull(err) && !IsOutOfDescriptors(err) && !errors.Is(err, ErrGone) {
		p.failure = err
	}
	p.roundStart, p.result = time.Time{}, err
	return err
}

// check asks the file system whether it would take a write.
func (p *Probe) check() error {
	f, err := p.opts.FS.OpenFile("disk check", p.opts.File, os.O_WRONLY, 0)
	if errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("%s: %w", p.opts.File, ErrGone)
	}
	if IsOutOfDescriptors(err) {
		return nil // The write may need no descriptor, and must still be made.
	}
	if err != nil {
		return err
	}
	_, err = f.Write(nil)
	return errors.Join(err, f.Close())
}

// WriteSoon makes the next regular round write, within [CheckInterval].
func (p *Probe) WriteSoon() { p.wanted.Store(true) }

// WriteNow starts a round that writes, and does not wait for it.
func (p *Probe) WriteNow() { p.demanded.Notify() }

// Test waits until a round that writes has ended, so that Failure is up to date. If ctx ends first, it returns the
// error of ctx.
func (p *Probe) Test(ctx context.Context) error {
	since := time.Now().Add(-resultTTL)
	for first := true; ; first = false {
		ended := p.roundDone.Next()
		p.mu.Lock()
		tested := p.testedAt.After(since)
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
		case <-ended:
		}
	}
}

// NoteWrite takes the result of a synced write that the process has made to the disk. A good one saves the probe's own
// write, and after a bad one the probe writes at once.
func (p *Probe) NoteWrite(err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case err == nil:
		p.wroteAt = time.Now()
	case p.result == nil: // Otherwise each round writes already, and a caller that repeats its write must not add more.
		p.WriteNow()
	}
}

// Waiting returns how long the running round has been waiting for the disk, or 0 if none is running.
func (p *Probe) Waiting() time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.roundStart.IsZero() {
		return 0
	}
	return time.Since(p.roundStart)
}

// Result returns the error of the last round.
func (p *Probe) Result() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.result
}

// Failure returns why the disk counts as failed, or nil. A round that fails sets it, and a write that succeeds clears
// it. A lack of space or of file descriptors, and [ErrGone], say nothing about the disk's health, and do neither.
func (p *Probe) Failure() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.failure
}
