package retry

// facts is what a rule may depend on.
type facts struct {
	*State
	Attempt
}

type rule struct {
	name       string
	when       func(facts) bool
	remedy     func(*State) // changes the next attempt; may be nil
	verdict    Verdict      // Retry unless stated
	cause      Cause
	delaysLock bool
}

// rules is the retry policy. The first rule that matches applies. Each rule for a rejection makes its own condition
// false, so rejections cannot repeat forever.
var rules = []rule{
	{
		// The commit may have been applied, so it must not be repeated.
		name:    "request failed",
		when:    func(f facts) bool { return f.Outcome == Failed },
		verdict: ReturnBatch,
	},

	// Rejections.
	{
		// Another program may be the cause. The rules below can therefore assume that this one is.
		name: "run alone",
		when: func(f facts) bool { return (f.isRejected() || f.Outcome == HugeCommit) && !f.plan.Alone },
		remedy: func(s *State) {
			s.plan.Alone = true
			s.plan.StrictRead = true // Its validation may be what was too large.
		},
		verdict: Isolate,
	},
	{
		// Staged pages are not validated as fully as their commit, and so may have lost their bases.
		name:   "send whole values",
		when:   func(f facts) bool { return f.mayBlamePatch() && !f.plan.WholeValues },
		remedy: func(s *State) { s.plan.WholeValues = true },
	},
	{
		// A script that only deletes its KEYS needs no values.
		name:   "read values lazily",
		when:   func(f facts) bool { return f.isReadTooLarge() && !f.plan.LazyValues },
		remedy: func(s *State) { s.plan.LazyValues = true },
	},
	{
		// A cache then evicts their keys. The remedies below gain too little to be worth another transfer.
		name:    "reject large values",
		when:    func(f facts) bool { return f.isMapFull() && f.WritesLarge && !f.StoresJob && !f.rejectsLarge },
		remedy:  func(s *State) { s.rejectsLarge = true },
		verdict: RejectLarge,
	},
	{
		// If it reads everything at one revision, it needs no validation.
		name:   "pin reader",
		when:   func(f facts) bool { return f.isCommitTooLarge() && !f.Wrote && f.ReadLate && !f.wasPinned },
		remedy: func(s *State) { s.isReader, s.wasPinned = true, true },
	},
	{
		// Under the write lock, one condition validates a whole prefix, and most items last for only one command.
		name: "widen",
		when: func(f facts) bool {
			mayShrink := (f.isCommitTooLarge() && !f.PutsTooLarge) || (f.isReadTooLarge() && f.WritesInSteps)
			return f.Width == Ordinary && (f.Outcome == TooManyKeys || (mayShrink && f.UsesManyKeys))
		},
		verdict: Widen,
	},
	{
		// The program may fit a full map although its intents do not.
		name:   "stop placing intents",
		when:   func(f facts) bool { return f.Outcome == CommitRejected && f.IntentsRejected && !f.intentsRejected },
		remedy: func(s *State) { s.intentsRejected = true },
	},
	{
		// A worker must be able to drain a full map. The rejection has told the proxy that it is full.
		name:   "claim the reserve",
		when:   func(f facts) bool { return f.isMapFull() && f.ReserveUnclaimed && !f.triedReserve },
		remedy: func(s *State) { s.triedReserve = true },
	},
	{
		// An error would lose the job, whereas a stalled worker loses nothing.
		name:    "await memory",
		when:    func(f facts) bool { return f.isMapFull() && f.StoresJob },
		verdict: ReturnBatch, cause: AwaitsMemory,
	},
	{
		name:    "wide commit too large",
		when:    func(f facts) bool { return f.isCommitTooLarge() && f.Width == Wide },
		verdict: Narrow, cause: CommitTooLarge,
	},
	{
		name:    "read too large",
		when:    facts.isReadTooLarge,
		verdict: FailProgram, cause: ReadTooLarge,
	},
	{
		name:    "commit too large",
		when:    facts.isCommitTooLarge,
		verdict: FailProgram, cause: CommitTooLarge,
	},
	{
		name:    "no remedy",
		when:    facts.isRejected,
		verdict: FailProgram,
	},

	// Wide programs and the write lock.
	{
		// The map is full, or the login cannot write.
		name:    "lock rejected",
		when:    func(f facts) bool { return f.Outcome == LockRejected },
		verdict: Narrow,
	},
	{
		// The program has already failed, or been narrowed. A full map is not its fault, and the cure may need the lock.
		name:       "wide run exceeded a limit",
		when:       func(f facts) bool { return f.Outcome == WideRunEnded && f.Width != Wide && !f.foundMapFull },
		delaysLock: true,
	},
	{
		// An ordinary run would be slower still, and hold up the proxy's other programs again.
		name:    "wide run timed out",
		when:    func(f facts) bool { return f.isStillWide() && f.LockTimedOut },
		verdict: FailProgram, cause: LockTimeout, delaysLock: true,
	},
	{
		name:    "wide run starved",
		when:    func(f facts) bool { return f.isStillWide() && f.lockAttempts >= maxLockAttempts },
		verdict: Narrow, cause: Contended, delaysLock: true,
	},

	// Contention.
	{
		// The lock may still help, but another program's failure can delay it.
		name: "await lock",
		when: func(f facts) bool { return f.isSetback() && f.WantsLock(f.Width) },
	},
	{
		// Another program of the batch may be the one that conflicts, and only that one may fail.
		name:    "isolate starving program",
		when:    func(f facts) bool { return f.isSetback() && f.conflicts >= isolatingConflicts && !f.plan.Alone },
		remedy:  (*State).RunAlone,
		verdict: Isolate,
	},
	{
		// Among so many keys, one may expire in every attempt. Only a wide program tolerates that.
		name: "widen starving program",
		when: func(f facts) bool {
			return f.Outcome == Conflict && f.conflicts >= isolatingConflicts && f.UsesManyKeys && f.Width == Ordinary
		},
		verdict: Widen,
	},
	{
		name: "starved",
		when: func(f facts) bool {
			return f.isSetback() && f.conflicts >= maxConflicts && f.Now.Sub(f.firstSetback) >= maxContentionTime
		},
		verdict: FailProgram, cause: Contended,
	},
	{
		name: "run again",
		when: func(facts) bool { return true },
	},
}
