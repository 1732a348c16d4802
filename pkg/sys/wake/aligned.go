package wake

import "time"

// The timers of all processes fire at the same moments: at the multiples of an interval on the wall
// clock. Waking up is the main cost of an idle process, so it pays to do several things at one moment.
//
// Correctness does not depend on the clock: if it jumps or differs between machines, only the
// moments change, and no wait becomes longer.

// Until returns the time until the next multiple of every. It is positive, and at most every.
func Until(every time.Duration) time.Duration { return until(time.Now(), every) }

func until(now time.Time, every time.Duration) time.Duration {
	return every - time.Duration(now.UnixNano()%int64(every))
}

// Within returns an aligned wait for a task that is due after wait and may run earlier. It is
// the last multiple of every before wait+slack, or wait if there is none.
func Within(wait, every, slack time.Duration) time.Duration {
	return within(time.Now(), wait, every, slack)
}

func within(now time.Time, wait, every, slack time.Duration) time.Duration {
	first := until(now, every)
	if last := wait + slack; first <= last {
		return first + (last-first)/every*every
	}
	return max(0, wait)
}
