// Package retry decides whether a Redis command runs again after an attempt that did not commit, and how. It belongs to
// the pure core: a round describes the [Attempt], [State.Decide] applies the first matching rule of the table in rules.go,
// and the round carries out the [Decision]. See package rounds for the terms.
//
// If the cluster rejects an attempt, the program first runs alone, and then gets each remedy at most once. If it conflicts
// with other writers, it escalates from intents to the write lock. The rules affect only
// progress, because every commit is validated whatever the [Plan].
//
// The package may import only pkg/problem.
package retry

import "time"

const (
	// A batch moves to [StarvedLane] after starvedConflicts. Its first program runs alone after isolatingConflicts, and
	// fails after both maxConflicts and maxContentionTime. Time alone proves nothing, because it also passes in an outage,
	// or behind a lock.
	starvedConflicts   = 8
	isolatingConflicts = 16
	maxConflicts       = 64
	maxContentionTime  = 10 * time.Second

	// maxLockAttempts limits how often a program runs under the lock. More would not help against another protocol.
	maxLockAttempts = 8
	// maxPageWaits is how often a batch waits for a read that it shares with others. Each time, it runs again from the start.
	maxPageWaits = 3
)

// State is what a batch has learned from its attempts. The zero value describes the first attempt.
type State struct {
	plan      Plan
	pageWaits int

	wasRejected  bool // the cluster has rejected a commit
	foundMapFull bool // the latest rejection was for lack of memory
	triedReserve bool // it has run again only in order to claim the reserve
	rejectsLarge bool // its large values are known not to fit
	wasPinned    bool // it has become a reader because its validation was too large

	firstSetback    time.Time // of a conflict or a wait; zero if there has been none
	hadConflict     bool      // the last attempt failed validation
	conflicts       int       // how often that was because of the batch's own keys
	isReader        bool      // it belongs in [ReaderLane]
	intentsRejected bool      // the cluster has rejected its intents
	defersIntents   bool      // it places no intent until it has had a setback
	needsLock       bool      // it conflicts on more keys than it may have intents
	lockAttempts    int
}

// Plan lists how a batch's next attempt differs from its first.
type Plan struct {
	Alone      bool // its first program runs without any other
	StrictRead bool // its snapshot uses no read lease, so that a program that writes nothing needs no validation
	LazyValues bool // scripts read the values of their KEYS only when they use them

	WholeValues bool // its commit has no patches
}

// Width tells whether a program uses so many keys that it runs under the write lock. It is not part of [State], because a
// program in a pipeline can outlive its batch.
type Width int

// A program passes through the widths in this order, and never returns to an earlier one.
const (
	Ordinary Width = iota
	Wide
	Narrowed // the lock did not help, but an ordinary run can still suit a few thousand scattered keys
)

// A Lane is a class of batches that may share a round. Those that keep failing get lanes of their own, so that they do not
// take the others down with them. They still share their commits: if each ran alone after a delay, the additional commits
// would delay all later batches just as much, and the proxy would never recover.
type Lane int

// The lanes.
const (
	OrdinaryLane Lane = iota
	ReaderLane        // it has failed validation without writing, and now reads everything at one revision
	StarvedLane       // it keeps conflicting despite its intents, most likely with another protocol
	WideLane          // it begins with a wide program, which runs alone
)

// Plan returns the plan for the next attempt.
func (s *State) Plan() Plan { return s.plan }

// Lane returns the lane of the next attempt, given the width of the batch's first program.
func (s *State) Lane(first Width) Lane {
	switch {
	case first == Wide:
		return WideLane
	case s.isReader:
		return ReaderLane
	case s.conflicts >= starvedConflicts:
		return StarvedLane
	}
	return OrdinaryLane
}

// WantsLock reports whether the batch's round should hold the write lock.
func (s *State) WantsLock(first Width) bool {
	isStarving := s.needsLock || (s.intentsRejected && s.conflicts >= starvedConflicts)
	return first == Wide || (isStarving && s.lockAttempts < maxLockAttempts)
}

// MayPlaceIntents reports whether the batch places intents if this attempt fails. After a rejection, it does so
// only once it has had a setback, because ruling out the intents as the cause takes another commit.
func (s *State) MayPlaceIntents() bool {
	isDeferred := s.wasRejected || s.defersIntents
	return !s.intentsRejected && (!isDeferred || !s.firstSetback.IsZero())
}

// DeferIntents keeps the batch from placing intents at its first setback.
func (s *State) DeferIntents() { s.defersIntents = true }

// MayWaitForPages reports whether the batch may share its read of missing pages with other batches.
func (s *State) MayWaitForPages() bool { return s.pageWaits < maxPageWaits }

// RunAlone makes the first program run alone from now on.
func (s *State) RunAlone() { s.plan.Alone = true }

// OnLockAttempt records that an attempt has held the write lock, or that the cluster has rejected the lock.
func (s *State) OnLockAttempt() { s.lockAttempts++ }

// OnWrite records that an attempt has modified a key.
func (s *State) OnWrite() { s.isReader = false }

// OnSnapshot records whether a new snapshot shows that the batch's own keys have changed. Only then does the last
// conflict count, because batches that share a key also fail together.
func (s *State) OnSnapshot(keysChanged, hasMaxIntents bool) {
	if s.hadConflict && keysChanged {
		s.conflicts++
		s.needsLock = hasMaxIntents && s.conflicts > 1
	}
	s.hadConflict = false
}

// Decide records an attempt, and applies the first rule that matches it.
func (s *State) Decide(a Attempt) Decision {
	s.record(a)

	for _, r := range rules {
		if r.when(facts{s, a}) {
			if r.remedy != nil {
				r.remedy(s)
			}
			return Decision{Rule: r.name, Verdict: r.verdict, Cause: r.cause, DelaysLock: r.delaysLock}
		}
	}
	panic("no retry rule matches")
}

// record updates what the batch knows, whichever rule then applies.
func (s *State) record(a Attempt) {
	if a.isSetback() && s.firstSetback.IsZero() {
		s.firstSetback = a.Now
	}

	switch {
	case a.Outcome == Conflict:
		s.hadConflict = true
		s.isReader = !a.Wrote && a.ReadLate
		s.plan.StrictRead = s.plan.StrictRead || !a.Wrote // Writers cannot starve a program that needs no validation.
	case a.Outcome == Blocked && a.IntentsRejected:
		s.intentsRejected = true
	case a.Outcome == CommitRejected:
		s.wasRejected = true
		s.foundMapFull = a.isMapFull()
	case a.Outcome == StaleSnapshot:
		s.conflicts++
	case a.Outcome == PagesMissing:
		s.pageWaits++
	}
}
