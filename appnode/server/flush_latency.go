package server

import (
	"sync"
	"time"
)

const (
	// slowFlush is the mean latency above which a disk is slow. The alert UnderstudyJournalSyncSlow has the same limit.
	slowFlush = 100 * time.Millisecond
	// recoveredFlush replaces slowFlush while the disk is reported, so that a latency near the limit does not flap.
	recoveredFlush = 75 * time.Millisecond
	// flushWindow is the minimum period over which latencies are averaged. It starts when its first flush completes.
	flushWindow = 3 * time.Second
	// flushWindowsToChange is the number of consecutive windows that it takes to report a disk, or to clear the report.
	flushWindowsToChange = 6
)

// flushLatency detects a disk whose flushes are persistently slow. It counts windows rather than flushes, because a
// single stall delays one flush of every map. Time without flushes is no evidence either way, so the report neither
// expires under light load nor resets a pending alert.
//
// The zero value is ready for use, and it is safe for concurrent use.
type flushLatency struct {
	mu       sync.Mutex
	start    time.Time     // start of the current window
	total    time.Duration // of the flushes in the current window
	count    int
	contrary int           // consecutive windows that contradict the report
	reported time.Duration // mean of the latest slow window, or 0 if the disk is not reported
}

// add records a flush that completed at now.
func (f *flushLatency) add(latency time.Duration, now time.Time) {
	f.mu.Lock()
	defer f.mu.Unlock()

	if f.count == 0 {
		f.start = now
	}
	f.total += latency
	f.count++
}

// advance evaluates the current window if it has elapsed. It reports whether the caller should flush soon to confirm a
// change, which would take an idle node several minutes otherwise. A disk whose speed is steady needs no extra writes.
func (f *flushLatency) advance(now time.Time) (needsFlush bool) {
	f.mu.Lock()
	defer f.mu.Unlock()

	if f.count == 0 || now.Sub(f.start) < flushWindow {
		return false
	}
	mean := f.total / time.Duration(f.count)
	f.total, f.count = 0, 0

	wasSlow := f.reported > 0
	isSlow := mean > slowFlush || (wasSlow && mean > recoveredFlush)
	if isSlow != wasSlow {
		f.contrary++
		if f.contrary < flushWindowsToChange {
			return true
		}
	}

	f.contrary = 0
	f.reported = 0
	if isSlow {
		f.reported = mean.Round(10 * time.Millisecond)
	}
	return false
}

// slowMean returns the recent mean latency if the disk is persistently slow, and 0 otherwise.
func (f *flushLatency) slowMean() time.Duration {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.reported
}
