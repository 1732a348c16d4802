package retry

import (
	"time"

	"understudy.example/pkg/problem"
)

// Outcome is the reason why an attempt did not commit.
type Outcome int

// The outcomes.
const (
	Failed         Outcome = iota // a request failed for another reason than its contents, such as an outage
	Withdrawn                     // a request was not applied, because it grew old or one of the round's clients left
	ReadRejected                  // the cluster rejected the contents of the round's read
	CommitRejected                // or of its commit
	LockRejected                  // or of a wide program's request for the write lock
	Conflict                      // validation failed
	Blocked                       // the batch waits for an intent, the write lock or a later snapshot
	StaleSnapshot                 // its snapshot or its lock became unusable during the run; Blocked follows
	PagesMissing                  // it waits for a read of pages that it shares with other batches
	HugeCommit                    // it would have shared a very large commit with other programs
	TooManyKeys                   // a program that writes has used more keys than an ordinary run should
	WideRunEnded                  // a wide run gave up the lock without a commit; this follows its other outcomes
)

// Attempt describes an attempt that did not commit.
type Attempt struct {
	Outcome Outcome
	Now     time.Time
	Width   Width // of the program; not Wide if it has its final reply

	// After a conflict or a rejection:
	Wrote        bool // the batch modified a key
	ReadLate     bool // it read some keys after its snapshot
	UsesManyKeys bool // more than a round should

	// After a rejection:
	Code             problem.Code
	WritesInSteps    bool // the program is a transaction or a script that can write
	PutsTooLarge     bool // its new values alone exceed a commit
	WritesLarge      bool // it has written a value that needs overflow pages
	StoresJob        bool // it stores a job that the client has taken, and would drop after an error
	IntentsRejected  bool // the commit included the batch's intents; also for Blocked
	UsedPatches      bool // the commit may have included patches
	ReserveUnclaimed bool // the program may use the nodes' reserve, but the commit did not expect a full map

	LockTimedOut bool // a wide run has used up its time
}

func (a Attempt) isRejected() bool { return a.Outcome == ReadRejected || a.Outcome == CommitRejected }

func (a Attempt) isReadTooLarge() bool {
	return a.Outcome == ReadRejected && a.Code == problem.TooLarge
}

func (a Attempt) isCommitTooLarge() bool {
	return a.Outcome == CommitRejected && a.Code == problem.TooLarge
}

func (a Attempt) isMapFull() bool {
	return a.Outcome == CommitRejected && a.Code == problem.OutOfMemory
}

func (a Attempt) mayBlamePatch() bool { return a.UsedPatches && a.Code == problem.BadRequest }
func (a Attempt) isStillWide() bool   { return a.Outcome == WideRunEnded && a.Width == Wide }
func (a Attempt) isSetback() bool     { return a.Outcome == Conflict || a.Outcome == Blocked }

// Decision is what a round must do after an attempt.
type Decision struct {
	Rule       string // the name of the rule that matched
	Verdict    Verdict
	Cause      Cause // for Narrow, RejectLarge, FailProgram and ReturnBatch
	DelaysLock bool  // the proxy must leave the write lock alone for a while, so that retries cannot stop the map
}

// Verdict tells whether a program runs again.
type Verdict int

// The verdicts.
const (
	Retry       Verdict = iota // run the batch again with its current [Plan], unless it has finished
	Isolate                    // likewise, but forget the keys of the last run, which included its other programs
	Widen                      // run the program again as [Wide]
	Narrow                     // run it again as [Narrowed], and report the cause if it then exceeds a limit
	RejectLarge                // run it again, with the cause as the error for its large values
	FailProgram                // make the cause the program's reply
	ReturnBatch                // return the cause to the connection, which submits the programs again only after an outage
)

// Cause selects the error that the client gets.
type Cause int

// The causes.
const (
	RequestError Cause = iota // the error of the attempt's request
	Contended
	CommitTooLarge
	ReadTooLarge
	LockTimeout
	AwaitsMemory // the connection treats it as an outage
)
