package rounds

import (
	"time"

	"understudy.example/pkg/redis/executor"
)

// A program's latency does not show whether it was slow, or waited for one that was. Nor does the time of its execution,
// because a failover or a busy host can stall any. Time is therefore charged only to a program that has done at least this
// much work itself.
const (
	costlySteps = 1e6
	costlyReads = 8
	// From costlyBytes, the program also accounts for most of its round's snapshot and commit.
	costlyBytes = maxRoundWrites
	// CostlyKeys is for the commands that are not programs, and list or delete keys on the nodes.
	CostlyKeys = 1000
)

// longSteps is the work that fills a round. Repeating that much after a conflict delays the proxy's other programs too.
const longSteps = int64(maxRoundTime / time.Nanosecond)

// Cost describes how long a program has kept the proxy's other programs waiting.
type Cost struct {
	Time    time.Duration  // over all its executions; 0 for a program that does little work
	Slowest *executor.Call // the call that took the longest; nil if none has run
}

// timing holds the measurements of an execution.
type timing struct {
	started     time.Time
	elapsed     time.Duration // until the end of the latest call
	longestCall time.Duration
	longestRead time.Duration
}

// finishCall records that a call of the program has returned.
func (x *execution) finishCall(c *executor.Call) {
	took := time.Since(x.started) - x.elapsed
	x.elapsed += took
	if took >= x.longestCall {
		x.longestCall = took
		x.program.Cost.Slowest = c
	}
}

// chargeTime adds a finished execution to its program's cost. It omits the longest read, in which a failover would fall.
func (x *execution) chargeTime() {
	x.round.timer.exclude(x.elapsed)
	if x.Steps >= costlySteps || x.Reads >= costlyReads {
		x.program.Cost.Time += x.elapsed - x.longestRead
	}
	x.program.isLong = x.Steps >= longSteps
	x.program.isCostly = x.program.isWide() || int64(x.Bytes)+x.Written >= costlyBytes
}

// transferTimer measures the time that a round spends outside its programs.
type transferTimer struct {
	created       time.Time
	executionTime time.Duration // of all programs
	hadOutage     bool
}

func (t *transferTimer) exclude(execution time.Duration) { t.executionTime += execution }

func (t *transferTimer) noteOutage(end time.Time) { t.hadOutage = t.hadOutage || end.After(t.created) }

// charge adds the time of the snapshot and the commit to the large programs of a batch. The others have waited
// even if the commit had a conflict or was rejected.
func (t *transferTimer) charge(b *batch) {
	for _, p := range b.programs[:b.executed] {
		if p.isCostly && !t.hadOutage {
			p.Cost.Time += time.Since(t.created) - t.executionTime
		}
	}
}
