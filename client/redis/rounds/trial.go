package rounds

import (
	"errors"
	"slices"

	"understudy.example/pkg/redis/executor"
)

// Each undeclared key costs a script a round trip, and some scripts look up thousands. After readsBeforeTrial reads, the
// execution therefore continues as a trial, in which unread keys count as missing. The trial is then undone, the keys that
// it asked for are read together, and the program runs again. This is the reconnaissance query of Calvin (Thomson et al.,
// 2012).
//
// A trial only predicts keys, so neither its reply nor its errors count. The second execution reads singly whatever the
// trial has not predicted. Keys from SCAN or KEYS are known to exist, so they are read together without a trial.
const (
	readsBeforeTrial = 16
	// A trial gets only a part of the work budget, because a key that seems to be missing can keep a loop from ending.
	trialStepsRatio = 20
	// prefetchKeys is the number of expected keys in one read.
	prefetchKeys = 512
)

// errTrialEnded ends a trial that has predicted as many keys as are useful.
var errTrialEnded = errors.New("the trial has reached its limit")

// trial is the part of an [execution] that predicts keys.
type trial struct {
	isAllowed bool
	predicted []keyRead // each has a placeholder in the snapshot
}

// runProgram executes p and sets its reply, after a trial if it needs one. It returns the execution that counts.
func (r *round) runProgram(p *Program) *execution {
	first, large := len(r.Undo), p.large

	x := r.newExecution(p)
	x.trial.isAllowed = !r.snapshot.isPinned // A pinned snapshot needs a request for each key in any case.
	x.run()
	if !x.IsTrial {
		return x
	}

	r.Undo.RollBack(first)
	p.large = large
	for _, read := range x.trial.predicted {
		delete(r.Items, read.key)
	}
	r.snapshot.expected = append(x.trial.predicted, r.snapshot.expected...)

	x = r.newExecution(p)
	x.Reads, x.keyReads = readsBeforeTrial, readsBeforeTrial
	x.Abort(r.snapshot.err)
	x.run()
	return x
}

// mayPredict reports whether reads can be left until after a trial. A key that is known to exist cannot count as missing.
func (x *execution) mayPredict(reads []keyRead) bool {
	isKnown := func(r keyRead) bool { return x.round.Items[r.key] != nil }
	return x.trial.isAllowed && !slices.ContainsFunc(reads, isKnown)
}

// predict gives the keys of reads placeholders, which makes x a trial.
func (x *execution) predict(reads []keyRead) {
	if !x.IsTrial {
		x.IsTrial = true
		x.Limits.Steps = x.Steps + x.Limits.Steps/trialStepsRatio
	}

	for _, r := range reads {
		x.round.Items[r.key] = executor.NewItem(r.key, executor.Stored{})
	}
	x.trial.predicted = append(x.trial.predicted, reads...)

	if x.hasWritten && len(x.trial.predicted) > maxUndeclaredKeys { // The program will become wide.
		x.Abort(errTrialEnded)
	}
}

// prefetch reads the next of the keys that the round expects its programs to need. They may not, so the size of these keys
// must not fail the program: prefetching just stops after a rejection, or at half of a program's memory.
func (x *execution) prefetch() {
	s := &x.round.snapshot
	limit := s.env.Limits.Program / 2

	var reads []keyRead
	for ; len(s.expected) > 0 && len(reads) < prefetchKeys && x.prefetched < limit; s.expected = s.expected[1:] {
		if !s.has(s.expected[0]) {
			reads = append(reads, s.expected[0])
		}
	}
	if len(reads) == 0 {
		return
	}

	x.readLate(func() error {
		bytes, err := s.loadMore(distinctReads(reads))
		x.prefetched += bytes
		if err != nil {
			x.prefetched = limit
		}
		return s.err
	})
}
