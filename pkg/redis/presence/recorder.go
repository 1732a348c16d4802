package presence

import (
	"context"
	"crypto/rand"
	"errors"
	"sync"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/logs"
	"understudy.example/pkg/sys/wake"
)

const (
	// leaseTTL is how long the records outlive their proxy. A failover restarts it.
	leaseTTL      = 8 * time.Second
	renewInterval = 2 * time.Second
	// flushInterval is how long a change can remain unwritten if nobody waits for it.
	flushInterval = 500 * time.Millisecond
	// forbiddenPause keeps a read-only login from filling the audit log with denials.
	forbiddenPause = time.Minute
	// closeTimeout is how long a proxy that is shutting down tries to remove its records.
	closeTimeout = time.Second
)

// errVanished reports that the stored records are not the ones last written, as after a restore or a long outage.
var errVanished = errors.New("the records have vanished")

// Options configures [NewRecorder].
type Options struct {
	Service kv.Service // its requests must time out
	FindMap func(context.Context) (kv.MapID, error)
	Log     zerolog.Logger
}

// Recorder keeps one proxy's records in the map. While there are none, it has no goroutine and sends no request. It is
// safe for concurrent use.
type Recorder struct {
	options Options
	id      string
	urgent  wake.Notifier

	closing context.Context // done once the records must be removed
	stop    context.CancelFunc
	running sync.WaitGroup

	mu        sync.Mutex // guards the fields below
	counts    [numBuckets]map[Record]int
	isDirty   [numBuckets]bool
	total     int
	flushed   chan struct{} // closed after the next attempt to write; nil if nobody waits for it
	isRunning bool
	isFailing bool // the last attempt has failed

	// These are the parts of [Recorder.Stale].
	changed    Buckets // since the latest attempt began
	writing    Buckets // in that attempt, until it has succeeded
	overflowed Buckets // since the goroutine started
}

// NewRecorder returns a recorder without records. The caller must call [Recorder.Close].
func NewRecorder(o Options) *Recorder {
	r := &Recorder{options: o, id: rand.Text()[:12], urgent: wake.NewNotifier()}
	r.closing, r.stop = context.WithCancel(context.Background())
	return r
}

// Add adds delta, which may be negative, to the count of a record. Other proxies see that within [flushInterval].
func (r *Recorder) Add(record Record, delta int) {
	r.mu.Lock()
	defer r.mu.Unlock()

	i := record.bucket()
	if r.counts[i] == nil {
		r.counts[i] = map[Record]int{}
	}
	r.counts[i][record] += delta
	if r.counts[i][record] == 0 {
		delete(r.counts[i], record)
	}
	r.isDirty[i] = true
	r.changed |= bucketsOf(record)
	r.total += delta

	if !r.isRunning && r.closing.Err() == nil {
		r.isRunning = true
		r.running.Go(r.run)
	}
}

// Stale returns the buckets of the channels for which the stored records may give a wrong number of subscribers.
func (r *Recorder) Stale() Buckets {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.isFailing {
		return allBuckets
	}
	return r.changed | r.writing | r.overflowed
}

// Flush starts to write all changes so far, and returns a channel that is closed when that has succeeded or failed.
// Concurrent callers share a write. Flush returns nil if there is nothing to wait for, or if writes are failing.
func (r *Recorder) Flush() <-chan struct{} {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.isRunning || r.isFailing {
		return nil
	}

	if r.flushed == nil {
		r.flushed = make(chan struct{})
	}
	r.urgent.Notify()
	return r.flushed
}

// Close removes the records from the map, unless that takes longer than [closeTimeout]. It may be called more than once.
func (r *Recorder) Close() {
	r.mu.Lock()
	r.stop()
	r.mu.Unlock()

	r.running.Wait()
}

// revoke removes the records. It waits out a failover like any request, but only for [closeTimeout] after a shutdown.
func (r *Recorder) revoke(s *session) {
	ctx, cancel := context.WithCancel(context.Background())
	var timer sync.WaitGroup
	defer timer.Wait()
	defer cancel()

	timer.Go(func() {
		select {
		case <-r.closing.Done():
			_ = wake.Sleep(ctx, closeTimeout)
			cancel()
		case <-ctx.Done():
		}
	})
	s.revoke(ctx)
}

// run writes the records for as long as there are any.
func (r *Recorder) run() {
	s := &session{Options: r.options, proxy: r.id}
	for {
		if r.isIdle() {
			r.revoke(s)
			if r.tryExit() {
				return
			}
		}

		switch err := r.attempt(s); {
		case problem.CodeOf(err) == problem.Forbidden:
			_ = wake.Sleep(r.closing, forbiddenPause)
		case err != nil:
			_ = wake.Sleep(r.closing, renewInterval)
		default:
			select {
			case <-r.urgent:
			case <-r.closing.Done():
			case <-time.After(flushInterval):
			}
		}
	}
}

func (r *Recorder) isIdle() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.total == 0 || r.closing.Err() != nil
}

// tryExit reports whether the goroutine may exit, because no record was added in the meantime.
func (r *Recorder) tryExit() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.total > 0 && r.closing.Err() == nil {
		return false
	}

	r.changed, r.writing, r.overflowed = 0, 0, 0
	r.isRunning = false
	r.isFailing = false
	r.releaseWaitersLocked()
	return true
}

func (r *Recorder) releaseWaitersLocked() {
	if r.flushed != nil {
		close(r.flushed)
		r.flushed = nil
	}
}

// attempt brings the stored records up to date, and then releases those who had asked for that.
func (r *Recorder) attempt(s *session) error {
	r.mu.Lock()
	if r.flushed != nil {
		defer close(r.flushed)
		r.flushed = nil
	}
	r.encodeLocked(&s.wanted)
	r.writing, r.changed = r.writing|r.changed, 0
	r.mu.Unlock()

	err := s.update(r.closing)
	if errors.Is(err, errVanished) {
		err = s.update(r.closing)
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	if err != nil && !r.isFailing && r.closing.Err() == nil {
		r.options.Log.Warn().Err(err).Msg("failed to record Redis subscribers and clients for other proxies")
	}
	r.isFailing = err != nil
	if r.isFailing {
		r.releaseWaitersLocked()
	} else {
		r.writing = 0
	}
	return err
}

// encodeLocked updates the buckets whose records have changed.
func (r *Recorder) encodeLocked(buckets *[numBuckets]bucket) {
	for i := range buckets {
		if !r.isDirty[i] {
			continue
		}
		r.isDirty[i] = false

		var isComplete bool
		if buckets[i], isComplete = encodeBucket(r.counts[i]); !isComplete {
			r.overflowed = allBuckets // It may have omitted a pattern.
			r.options.Log.Warn().Func(logs.Sampled("proxy", r.id)).Msg("too many Redis subscriptions for other proxies to count")
		}
	}
}
