package witness

import (
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
)

const (
	// Timeout bounds a take, a share and a read. Raft's election timeout must not be shorter while a bucket votes.
	Timeout = 2 * time.Second
	// PreVoteTimeout bounds the reads for a pre-vote. Raft repeats one only after up to twice its election timeout, and
	// a bucket that is back must not wait for that.
	PreVoteTimeout = 2 * Timeout
	// PeerTimeout is how long the other monitor may be silent, or an entry may wait for it, before the leader takes.
	PeerTimeout = 300 * time.Millisecond
	// ReadInterval is the time between two reads while all is well. They keep the connection open and the status true.
	// It is also the least time between two shares that only raise the object's entry.
	ReadInterval = 10 * time.Second

	// retryDelay is the pause after a failure while Raft waits, and between two questions to a monitor that catches up.
	retryDelay = 250 * time.Millisecond
	// rejectionDelay is the pause after a take that the object did not allow.
	rejectionDelay = time.Second
	// recoveryDelay is the pause after a failed request for which Raft does not wait.
	recoveryDelay = 2 * time.Second
	// acquireGracePeriod is how long a leader stays without the other monitor and the bucket's vote. It is enough for the
	// procedure that runs, and for a take.
	acquireGracePeriod = 2 * Timeout
)

// Status is what a monitor knows of the bucket. The monitors exchange it, for the status.
type Status struct {
	Read    bool     `json:"read,omitzero"`     // a read has ended since the monitor's start, even if it failed
	Failure string   `json:"failure,omitempty"` // why the last read failed
	InSync  []string `json:"in_sync,omitempty"` // of the newest object that the monitor has read or written
	Test    string   `json:"test,omitempty"`    // why the store did not pass the last test
	Holds   bool     `json:"holds,omitzero"`    // the monitor has the bucket's vote
	// LogIsOld is true if the monitor's log falls short of the object's entry. It then cannot write the object.
	LogIsOld bool `json:"log_is_old,omitzero"`
}

// MaxFaultLength bounds Sight.Failure and Sight.Test, in bytes.
const MaxFaultLength = 400

// Reaches reports whether the last read has succeeded.
func (s Status) Reaches() bool { return s.Read && s.Failure == "" }

// CheckAlone returns an error if the monitor that reported s could not continue without the other.
func (s Status) CheckAlone(name, id string) error {
	switch {
	case s.Holds:
		return nil
	case !s.Read:
		return fmt.Errorf("monitor %s has not read the bucket yet", name)
	case s.Failure != "":
		return fmt.Errorf("monitor %s cannot reach the bucket (%s)", name, protocol.Line(s.Failure, MaxFaultLength))
	case s.Test != "":
		return fmt.Errorf("bucket test did not pass on monitor %s (%s)", name, protocol.Line(s.Test, MaxFaultLength))
	case !slices.Contains(s.InSync, id):
		return fmt.Errorf("the witness does not list monitor %s as in sync, so it may be missing changes", name)
	case s.LogIsOld:
		return fmt.Errorf("the log of monitor %s is behind the witness "+
			"(either a clone of this cluster uses the bucket, or the monitors were restored from a backup: stop any clone, "+
			"then remove the bucket with understudy monitor remove and add it again with understudy monitor add)", name)
	}
	return nil
}

// task is what a [Voter] does.
type task uint8

const (
	reading task = iota
	acquiring
	querying // whether a share could succeed: a monitor that cannot catch up then causes no requests to the bucket
	releasing
)

// verdict is the result of the last test of the store that came to an end.
type verdict uint8

const (
	untested verdict = iota
	passed
	failed
)

// Voter answers Raft's messages to the bucket, and decides when this monitor reads, takes and shares. Safety does not
// depend on these times: only [Rules] grant a vote, or acknowledge an entry that is not committed yet.
//
// The caller asks Next for a step, carries it out, and reports the result, which gives it the step after that. It
// calls Next again at NextRead, and after each of Raft's messages. One mutex must guard all calls.
type Voter struct {
	rules   Rules
	status  Status
	object  Object // the newest that was read or written
	verdict verdict
	task    task
	step    Step // the one that runs

	// These four say what Raft waits for.
	preVoteUntil time.Time // a pre-vote waits for a read
	election     deadline  // a candidate waits for the vote of a term
	waiting      Progress  // an entry waits for an acknowledgement
	waitingSince time.Time

	// These two let a share succeed while entries keep coming: see Acknowledge.
	goal       Progress // what was acknowledged when the leader began to ask the other monitor
	peerAtGoal bool     // the other monitor has reached goal

	supportedAt  time.Time // the last heartbeat at which the leader had the other monitor or the bucket's vote
	writeInDoubt bool      // a write has failed, and may still change the object
	readStarted  time.Time
	writtenAt    time.Time
	// Nothing of its kind begins before these times.
	acquireAt, releaseAt, readAt time.Time
}

// deadline is a term, and a time until which it counts.
type deadline struct {
	term  uint64
	until time.Time
}

// NewVoter returns the voter of the monitor with this Raft id.
func NewVoter(self string) *Voter { return &Voter{rules: NewRules(self)} }

// Status returns what this monitor knows of the bucket. Its slice must not be modified.
func (v *Voter) Status(raft Raft) Status {
	s := v.status
	s.InSync, s.Holds = v.object.InSync, raft.Role == Leader && v.rules.Holds(raft.Term)
	s.LogIsOld = raft.LastEntry < v.object.Entry
	return s
}

// RequestPreVote begins a pre-vote, which needs a new read.
func (v *Voter) RequestPreVote(now time.Time) { v.preVoteUntil = now.Add(PreVoteTimeout) }

// PreVote returns the answer to the last RequestPreVote, once it is decided: whether a take could succeed.
func (v *Voter) PreVote(now time.Time, raft Raft) (granted, decided bool) {
	if !v.preVoteUntil.IsZero() {
		return false, !now.Before(v.preVoteUntil)
	}
	return raft.Role == Candidate && v.verdict != failed && v.rules.CanAcquire(v.object, raft), true
}

// RequestVote asks for the vote in a term, which needs a take.
func (v *Voter) RequestVote(now time.Time, term uint64) {
	v.election = deadline{term, now.Add(Timeout)}
}

// Vote returns the answer to RequestVote, once it is decided.
func (v *Voter) Vote(now time.Time, term uint64) (granted, decided bool) {
	if v.rules.Holds(term) {
		return true, true
	}
	return false, v.election.term != term || !now.Before(v.election.until)
}

// Acknowledge reports whether the bucket's vote counts for the entries up to one. If not, the caller asks again.
//
// A share needs the other monitor to know that the newest acknowledged entry is committed. But it learns of a commit
// only with the next entry, so while entries keep coming it is always behind. Once it is near, new entries are
// therefore left to the two monitors, and the entry that the share needs stays the same. That ends with the share, or
// if an entry waits too long.
func (v *Voter) Acknowledge(now time.Time, term, entry uint64, raft Raft) bool {
	if v.goal.Term != term || v.isOverdue(now, raft) {
		v.dropGoal()
	}
	if v.peerAtGoal && entry <= raft.Committed {
		return true // This answer commits nothing. The rules would note the entry, and the share would wait for it.
	}
	if !v.peerAtGoal && v.rules.Acknowledge(term, entry, raft.Committed) {
		return true
	}
	if p := (Progress{term, entry}); v.waiting != p {
		v.waiting, v.waitingSince = p, now
	}
	return false
}

// isOverdue reports whether an entry has waited too long for the other monitor.
func (v *Voter) isOverdue(now time.Time, raft Raft) bool {
	return v.waiting.Term == raft.Term && v.waiting.Entry > raft.Committed && now.Sub(v.waitingSince) >= PeerTimeout
}

// compareWithGoal notes whether the other monitor is near: its answer would allow a share, if nothing had been
// acknowledged since the goal. The first answer sets the goal.
func (v *Voter) compareWithGoal(responses map[string]Progress, raft Raft) {
	if v.goal.Term != raft.Term {
		v.goal = v.rules.acknowledged
	}
	earlier := Rules{self: v.rules.self, acknowledged: v.goal}
	v.peerAtGoal = earlier.CanRelease(responses, raft)
}

// dropGoal ends the wait of new entries for the other monitor.
func (v *Voter) dropGoal() { v.goal, v.peerAtGoal = Progress{}, false }

// Heartbeat reports whether the bucket answers a heartbeat of this leader. It does while the leader has the other
// monitor or the bucket's vote, or may still get that vote. Otherwise Raft makes the leader step down.
func (v *Voter) Heartbeat(now time.Time, raft Raft) bool {
	if v.rules.Holds(raft.Term) || raft.SinceContact < PeerTimeout {
		v.supportedAt = now
	}
	return now.Before(v.supportedAt.Add(acquireGracePeriod))
}

// Compare takes the sight of the other monitor. If it has seen another object, this monitor reads again soon.
func (v *Voter) Compare(other Status) {
	if other.Reaches() && v.status.Reaches() && !slices.Equal(other.InSync, v.object.InSync) {
		v.readBy(v.readStarted.Add(retryDelay))
	}
}

// Tested takes the result of a test of the store. flaw says how the store breaks conditions, and err why the test
// came to no end. A leader shares only with a store that has passed. A take does not wait for the first test.
func (v *Voter) Tested(flaw string, err error) {
	switch {
	case err != nil && v.verdict == failed: // The flaw remains the better reason.
	case err != nil:
		v.status.Test = protocol.Line(err.Error(), MaxFaultLength)
	case flaw != "":
		v.verdict, v.status.Test = failed, protocol.Line(flaw, MaxFaultLength)
	default:
		v.verdict, v.status.Test = passed, ""
	}
}

// NextRead returns the time at which Next begins a read, unless something happens before.
func (v *Voter) NextRead() time.Time { return v.readAt }

// WrittenAt returns the time of this monitor's last successful write of the object, or the zero time.
func (v *Voter) WrittenAt() time.Time { return v.writtenAt }

// Next returns the first step of what is due, or Done. nonce must be new.
func (v *Voter) Next(now time.Time, raft Raft, nonce func() string) Step {
	if !v.needsRelease(now, raft) {
		v.dropGoal()
	}
	switch {
	case v.needsAcquire(now, raft) && !now.Before(v.acquireAt):
		v.task = acquiring
		if v.verdict == failed {
			return v.begin(now, Step{Action: Reject})
		}
		return v.begin(now, v.rules.Acquire(raft.Term, nonce()))
	case v.needsRelease(now, raft) && !now.Before(v.releaseAt):
		v.task = querying
		return v.begin(now, Step{Action: QueryPeer})
	case !now.Before(v.readAt), now.Before(v.preVoteUntil) && !now.Before(v.readStarted.Add(retryDelay)):
		v.task = reading
		return v.begin(now, Step{Action: Read})
	}
	return Step{}
}

// needsAcquire reports whether Raft cannot go on without the bucket's vote.
func (v *Voter) needsAcquire(now time.Time, raft Raft) bool {
	switch {
	case v.rules.Holds(raft.Term):
		return false
	case raft.Role == Candidate:
		return v.election.term == raft.Term && now.Before(v.election.until)
	}
	return raft.Role == Leader && (raft.SinceContact >= PeerTimeout || v.isOverdue(now, raft))
}

// needsRelease reports whether the leader should try to write the object with all monitors.
func (v *Voter) needsRelease(now time.Time, raft Raft) bool {
	switch {
	case raft.Role != Leader || v.verdict != passed || !v.status.Reaches():
		return false
	case raft.LastEntry < v.object.Entry: // The rules would reject each attempt, after another read.
		return false
	case len(raft.Monitors) == 1: // The other monitor was removed. Only a deleted object needs a share.
		return !slices.Contains(v.object.InSync, v.rules.self)
	case raft.SinceContact >= PeerTimeout:
		return false
	}
	isBehind := v.object.Entry < v.rules.acknowledged.Entry && now.Sub(v.writtenAt) >= ReadInterval
	return isBehind || v.writeInDoubt || !slices.Equal(v.object.InSync, raft.Monitors)
}

// begin notes that a step begins, and returns it.
func (v *Voter) begin(now time.Time, step Step) Step {
	v.step = step
	switch {
	case step.Action == Read:
		v.readStarted, v.readAt = now, now.Add(ReadInterval)
	case step.Action == Reject && v.task == acquiring:
		v.acquireAt, v.election, v.supportedAt = now.Add(rejectionDelay), deadline{}, time.Time{}
	case step.Action == Reject:
		v.releaseAt = now.Add(retryDelay)
	}
	return step
}

// LogWritten takes the success of WriteLog.
func (v *Voter) LogWritten(now time.Time) Step { return v.begin(now, v.rules.LogWritten()) }

// Read takes the result of Read. An empty ETag means that there is no object.
func (v *Voter) Read(now time.Time, o Object, etag string, raft Raft) Step {
	v.rules.Observe(o)
	v.object, v.preVoteUntil = o, time.Time{}
	v.status.Read, v.status.Failure = true, ""
	if took := now.Sub(v.readStarted); took > Timeout/2 {
		v.recordFailure(now, fmt.Sprintf("a read took %s, but two requests must complete within %s",
			took.Round(100*time.Millisecond), Timeout))
	}
	if v.task == reading {
		return Step{}
	}
	step := v.rules.Read(o, etag, raft)
	if v.task == acquiring && step.Action == Write && !v.needsAcquire(now, raft) {
		return Step{} // The other monitor has answered meanwhile. A take would lock it out until the next share.
	}
	return v.begin(now, step)
}

// PeersQueried takes the result of Meet: the answers of the other monitors, by id. nonce must be new.
func (v *Voter) PeersQueried(now time.Time, responses map[string]Progress, raft Raft, nonce func() string) Step {
	v.compareWithGoal(responses, raft)
	switch {
	case v.task == releasing:
		return v.begin(now, v.rules.PeersQueried(responses, raft))
	case !v.rules.CanRelease(responses, raft):
		return v.begin(now, Step{Action: Reject})
	}
	v.task = releasing
	return v.begin(now, v.rules.Release(nonce()))
}

// Written takes the answer to Write. isWritten is false if the store has refused it because of its condition.
func (v *Voter) Written(now time.Time, isWritten bool) Step {
	if !isWritten {
		v.pause(now, retryDelay)
		v.readBy(now.Add(retryDelay))
		return Step{}
	}
	v.rules.Written()
	v.object, v.writtenAt, v.writeInDoubt = v.step.Object, now, false
	return Step{}
}

// Failed takes the error of a step. It ends the take, share or read.
func (v *Voter) Failed(now time.Time, err error) Step {
	if v.step.Action == Read {
		v.recordFailure(now, err.Error())
	}
	if v.step.Action == Write {
		v.writeInDoubt = true
		v.readBy(now.Add(retryDelay))
	}
	v.pause(now, recoveryDelay)
	return Step{}
}

// recordFailure notes that a read has failed, or was too slow for a take.
func (v *Voter) recordFailure(now time.Time, why string) {
	v.status.Read, v.status.Failure = true, protocol.Line(why, MaxFaultLength)
	v.readBy(now.Add(recoveryDelay))
}

// pause delays the next attempt of the current task: a take by retryDelay, and a share by releaseDelay.
func (v *Voter) pause(now time.Time, releaseDelay time.Duration) {
	if v.task == acquiring {
		v.acquireAt = now.Add(retryDelay)
	}
	if v.task == releasing {
		v.releaseAt = now.Add(releaseDelay)
	}
}

// readBy makes the next read begin at t, or earlier.
func (v *Voter) readBy(t time.Time) {
	if t.Before(v.readAt) {
		v.readAt = t
	}
}
