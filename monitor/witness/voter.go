package witness

import (
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
)

const (
	// Timeout bounds an acquire, a release or a read. With a witness, Raft's election timeout must be at least as long.
	Timeout = 2 * time.Second
	// PreVoteTimeout bounds the reads for a pre-vote. Raft retries a pre-vote only after up to twice its election
	// timeout, which is too long to wait once the bucket has recovered.
	PreVoteTimeout = 2 * Timeout
	// PeerTimeout is how long the peer may be unresponsive, or an entry may wait for it, before the leader acquires the
	// witness.
	PeerTimeout = 300 * time.Millisecond
	// NodeTimeout is how long a monitor that needs the witness waits for a node's heartbeat, before it acquires the
	// witness anyway. See [Voter.HandleNodeHeartbeat].
	NodeTimeout = 10 * time.Second
	// ReadInterval is the time between reads in the steady state. The reads keep the connection warm and the status
	// accurate. It is also the minimum time between releases that only advance [Object.Index].
	ReadInterval = 10 * time.Second

	// retryDelay is the backoff after a failure that blocks Raft, and the polling interval for a peer that is catching
	// up.
	retryDelay = 250 * time.Millisecond
	// rejectionDelay is the backoff after an acquire that the object did not permit.
	rejectionDelay = time.Second
	// recoveryDelay is the backoff after a failure that does not block Raft.
	recoveryDelay = 2 * time.Second
	// acquireGracePeriod is how long a leader stays in office with neither its peer nor the witness. It covers the
	// operation in progress plus one acquire.
	acquireGracePeriod = 2 * Timeout
)

// task is the activity that a [Voter] is performing.
type task uint8

const (
	reading task = iota
	acquiring
	querying // checks that a release could succeed, so a peer that cannot catch up causes no bucket requests
	releasing
)

// passesAfterViolation is how many conformance tests in a row must pass before a store that has failed one is used again.
// A store with a race passes some tests by chance, so retrying until the first pass would always end up accepting it.
const passesAfterViolation = 10

// conformance is the result of the last conclusive conformance test.
type conformance uint8

const (
	untested conformance = iota
	passed
	failed
)

// Voter responds to Raft messages on behalf of the witness, and schedules this monitor's reads, acquires and releases.
// Safety does not depend on its timing: only [Rules] can grant a vote or acknowledge an uncommitted entry.
//
// The caller obtains a step from Next, executes it and reports the result, which yields the following step. It must
// call Next again at NextRead and after every Raft message. Voter is not safe for concurrent use: a single mutex must
// guard all calls.
type Voter struct {
	rules       Rules
	status      protocol.WitnessStatus
	object      Object // last object read or written
	conformance conformance
	passes      int // conformance tests passed since the last violation
	task        task
	step        Step // step in progress

	// These four fields describe what Raft is waiting for.
	preVoteUntil time.Time // a pre-vote is waiting for a read
	election     deadline  // a candidate is waiting for the vote in this term
	pending      Progress  // an entry is waiting to be acknowledged
	pendingSince time.Time

	need need

	// These two fields let a release complete under continuous load; see Acknowledge.
	releaseTarget Progress // what had been acknowledged when the leader started polling the peer
	peerAtTarget  bool     // the peer has reached releaseTarget

	lastQuorumAt time.Time // last heartbeat at which the leader had its peer or the witness
	writeInDoubt bool      // a write failed but may still take effect
	readStarted  time.Time
	lastWrite    time.Time
	// Earliest start times for each kind of operation.
	acquireAt, releaseAt, readAt time.Time
}

// deadline is a term and the time at which the request for it expires.
type deadline struct {
	term  uint64
	until time.Time
}

// need is a period in which the monitor has no quorum without the witness. It can span several roles and terms.
type need struct {
	since   time.Time // zero while the monitor has a quorum
	hasNode bool      // a node's heartbeat has arrived since then
}

// NewVoter returns a Voter for the monitor whose Raft ID is self.
func NewVoter(self string) *Voter { return &Voter{rules: NewRules(self)} }

// Status returns what this monitor knows about the witness. The InSync slice must not be modified.
func (v *Voter) Status(raft Raft) protocol.WitnessStatus {
	s := v.status
	s.InSync, s.Acquired = v.object.InSync, raft.Role == Leader && v.rules.IsHeld(raft.Term)
	s.LogStale = raft.LastIndex < v.object.Index
	return s
}

// RequestPreVote starts a pre-vote, which requires a fresh read.
func (v *Voter) RequestPreVote(now time.Time) { v.preVoteUntil = now.Add(PreVoteTimeout) }

// PreVote returns the result of the last RequestPreVote once it is decided. The pre-vote is granted if an acquire could
// succeed. It stays undecided while an acquire would wait for a node, because the election would time out.
func (v *Voter) PreVote(now time.Time, raft Raft) (granted, decided bool) {
	if !v.preVoteUntil.IsZero() {
		return false, !now.Before(v.preVoteUntil)
	}

	granted = raft.Role == Candidate && v.conformance != failed && v.rules.CanAcquire(v.object, raft)
	if granted && v.awaitsNode(now) {
		return false, false
	}
	return granted, true
}

// RequestVote requests the witness's vote in term, which requires an acquire.
func (v *Voter) RequestVote(now time.Time, term uint64) {
	v.election = deadline{term, now.Add(Timeout)}
}

// Vote returns the result of RequestVote once it is decided.
func (v *Voter) Vote(now time.Time, term uint64) (granted, decided bool) {
	if v.rules.IsHeld(term) {
		return true, true
	}
	return false, v.election.term != term || !now.Before(v.election.until)
}

// Acknowledge reports whether the witness acknowledges the log up to index. If not, the caller must retry.
//
// A release requires the peer to know that the last acknowledged entry is committed. A follower learns of a commit only
// with the next entry, so under continuous load it would never catch up. Once the peer reaches releaseTarget, the
// witness therefore stops acknowledging new entries and leaves them to the two monitors, which freezes the index that
// the release depends on. This lasts until the release completes or an entry has waited too long.
func (v *Voter) Acknowledge(now time.Time, term, index uint64, raft Raft) bool {
	if v.releaseTarget.Term != term || v.isOverdue(now, raft) {
		v.clearReleaseTarget()
	}
	if v.peerAtTarget && index <= raft.CommitIndex {
		return true // This commits nothing. Bypass the rules, which would record the entry and make the release wait for it.
	}
	if !v.peerAtTarget && v.rules.Acknowledge(term, index, raft.CommitIndex) {
		return true
	}
	if p := (Progress{term, index}); v.pending != p {
		v.pending, v.pendingSince = p, now
	}
	return false
}

// isOverdue reports whether an entry has waited too long for the peer.
func (v *Voter) isOverdue(now time.Time, raft Raft) bool {
	return v.pending.Term == raft.Term && v.pending.Index > raft.CommitIndex && now.Sub(v.pendingSince) >= PeerTimeout
}

// updatePeerAtTarget updates peerAtTarget, which is true if the peer's response would permit a release had nothing been
// acknowledged since releaseTarget. The first response sets releaseTarget.
func (v *Voter) updatePeerAtTarget(responses map[string]Progress, raft Raft) {
	if v.releaseTarget.Term != raft.Term {
		v.releaseTarget = v.rules.acknowledged
	}
	earlier := Rules{self: v.rules.self, acknowledged: v.releaseTarget}
	v.peerAtTarget = earlier.CanRelease(responses, raft)
}

// clearReleaseTarget stops making new entries wait for the peer.
func (v *Voter) clearReleaseTarget() { v.releaseTarget, v.peerAtTarget = Progress{}, false }

// Heartbeat reports whether the witness responds to this leader's heartbeat. It does so while the leader is in contact
// with its peer, holds the witness, or may still acquire it. Otherwise Raft makes the leader step down.
func (v *Voter) Heartbeat(now time.Time, raft Raft) bool {
	if v.HasQuorum(raft) {
		v.lastQuorumAt = now
	}
	return now.Before(v.lastQuorumAt.Add(acquireGracePeriod))
}

// HasQuorum reports whether this leader is in contact with its peer or holds the witness.
func (v *Voter) HasQuorum(raft Raft) bool {
	return v.rules.IsHeld(raft.Term) || raft.SinceContact < PeerTimeout
}

// HandleNodeHeartbeat records a heartbeat from a node that could serve clients. It reports whether the voter was waiting
// for one, in which case the caller must call Next and PreVote again.
//
// In a partition, the first monitor to acquire the witness locks the other out. That should be one with a node: when a
// machine's tunnel stops before its monitor does, that monitor still reaches the bucket, but it serves nobody and is about
// to stop. An acquire therefore waits up to [NodeTimeout] for a heartbeat. One from before the need arose does not count,
// because it may have preceded the fault.
func (v *Voter) HandleNodeHeartbeat(now time.Time, raft Raft) (wasAwaited bool) {
	v.updateNeed(now, raft)
	if !v.awaitsNode(now) {
		return false
	}

	v.need.hasNode = true
	return true
}

// updateNeed starts or ends the current [need]. A leader that has just stepped down keeps it.
func (v *Voter) updateNeed(now time.Time, raft Raft) {
	switch {
	case raft.Role == Candidate || v.needsAcquire(now, raft):
		if v.need.since.IsZero() {
			v.need.since = now
		}
	case v.rules.IsHeld(raft.Term): // If it loses the hold without a release, it must acquire again without delay.
	case raft.Role == Leader || raft.HasLeader:
		v.need = need{}
	}
}

// awaitsNode reports whether an acquire must wait for a node's heartbeat.
func (v *Voter) awaitsNode(now time.Time) bool {
	return !v.need.hasNode && now.Before(v.need.since.Add(NodeTimeout))
}

// ComparePeerStatus compares the peer's status with this monitor's, and schedules an early read if they saw different
// objects.
func (v *Voter) ComparePeerStatus(other protocol.WitnessStatus) {
	if other.IsReachable() && v.status.IsReachable() && !slices.Equal(other.InSync, v.object.InSync) {
		v.scheduleRead(v.readStarted.Add(retryDelay))
	}
}

// SetConformance records the result of a conformance test. violation describes a breach of conditional write semantics,
// and err an inconclusive test. A release requires a passed test, but an acquire does not wait for the first test.
func (v *Voter) SetConformance(violation string, err error) {
	switch {
	case err != nil && v.conformance == failed: // Keep the violation, which is more informative.
	case err != nil:
		v.status.ConformanceError = protocol.SanitizeLine(err.Error(), protocol.MaxWitnessFaultLength)
	case violation != "":
		v.conformance, v.status.ConformanceError = failed, protocol.SanitizeLine(violation, protocol.MaxWitnessFaultLength)
		v.passes = 0
	case v.conformance == failed && v.passes+1 < passesAfterViolation:
		v.passes++
	default:
		v.conformance, v.status.ConformanceError = passed, ""
	}
	v.status.Unsafe = v.conformance == failed
}

// NextRead returns the time at which Next will start a read, unless something else happens first.
func (v *Voter) NextRead() time.Time { return v.readAt }

// LastWrite returns when this monitor last wrote the object successfully, or the zero time.
func (v *Voter) LastWrite() time.Time { return v.lastWrite }

// Next returns the first step of the operation that is due, or Done. nonce must return unique values.
func (v *Voter) Next(now time.Time, raft Raft, nonce func() string) Step {
	v.updateNeed(now, raft)
	if !v.needsRelease(now, raft) {
		v.clearReleaseTarget()
	}

	switch {
	case v.needsAcquire(now, raft) && !now.Before(v.acquireAt) && !v.awaitsNode(now):
		v.task = acquiring
		if v.conformance == failed {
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

// needsAcquire reports whether Raft needs the witness in order to make progress.
func (v *Voter) needsAcquire(now time.Time, raft Raft) bool {
	switch {
	case v.rules.IsHeld(raft.Term):
		return false
	case raft.Role == Candidate:
		return v.election.term == raft.Term && now.Before(v.election.until)
	}
	return raft.Role == Leader && (raft.SinceContact >= PeerTimeout || v.isOverdue(now, raft))
}

// needsRelease reports whether the leader should try to list all monitors in the object.
func (v *Voter) needsRelease(now time.Time, raft Raft) bool {
	switch {
	case raft.Role != Leader || v.conformance != passed || !v.status.IsReachable():
		return false
	case raft.LastIndex < v.object.Index: // The rules would reject every attempt, at the cost of a read.
		return false
	case len(raft.Monitors) == 1: // The peer was removed, so a release is needed only if the object was deleted.
		return !slices.Contains(v.object.InSync, v.rules.self)
	case raft.SinceContact >= PeerTimeout:
		return false
	}
	isBehind := v.object.Index < v.rules.acknowledged.Index && now.Sub(v.lastWrite) >= ReadInterval
	return isBehind || v.writeInDoubt || !slices.Equal(v.object.InSync, raft.Monitors)
}

// begin records the start of step and returns it.
func (v *Voter) begin(now time.Time, step Step) Step {
	v.step = step
	switch {
	case step.Action == Read:
		v.readStarted, v.readAt = now, now.Add(ReadInterval)
	case step.Action == Reject && v.task == acquiring:
		v.acquireAt, v.election, v.lastQuorumAt = now.Add(rejectionDelay), deadline{}, time.Time{}
	case step.Action == Reject:
		v.releaseAt = now.Add(retryDelay)
	}
	return step
}

// HandleLogWrite reports that a WriteLog step succeeded.
func (v *Voter) HandleLogWrite(now time.Time) Step { return v.begin(now, v.rules.HandleLogWrite()) }

// HandleRead reports the result of a Read step. An empty etag means that the object does not exist.
func (v *Voter) HandleRead(now time.Time, o Object, etag string, raft Raft) Step {
	v.rules.Observe(o)
	v.object, v.preVoteUntil = o, time.Time{}
	v.status.ReadDone, v.status.ReadError = true, ""
	if elapsed := now.Sub(v.readStarted); elapsed > Timeout/2 {
		v.recordFailure(now, fmt.Sprintf("a read took %s, but two requests must complete within %s",
			elapsed.Round(100*time.Millisecond), Timeout))
	}
	if v.task == reading {
		return Step{}
	}
	step := v.rules.HandleRead(o, etag, raft)
	if v.task == acquiring && step.Action == Write && !v.needsAcquire(now, raft) {
		return Step{} // The peer has responded in the meantime. An acquire would lock it out until the next release.
	}
	return v.begin(now, step)
}

// HandlePeerResponses reports the result of a QueryPeer step, keyed by Raft ID. nonce must return unique values.
func (v *Voter) HandlePeerResponses(now time.Time, responses map[string]Progress, raft Raft, nonce func() string) Step {
	v.updatePeerAtTarget(responses, raft)
	switch {
	case v.task == releasing:
		return v.begin(now, v.rules.HandlePeerResponses(responses, raft))
	case !v.rules.CanRelease(responses, raft):
		return v.begin(now, Step{Action: Reject})
	}
	v.task = releasing
	return v.begin(now, v.rules.Release(nonce()))
}

// HandleWrite reports the result of a Write step. written is false if the precondition failed.
func (v *Voter) HandleWrite(now time.Time, written bool) Step {
	if !written {
		v.backOff(now, retryDelay)
		v.scheduleRead(now.Add(retryDelay))
		return Step{}
	}
	v.rules.HandleWrite()
	v.object, v.lastWrite, v.writeInDoubt = v.step.Object, now, false
	return Step{}
}

// HandleError reports that a step failed, which aborts the acquire, release or read.
func (v *Voter) HandleError(now time.Time, err error) Step {
	if v.step.Action == Read {
		v.recordFailure(now, err.Error())
	}
	if v.step.Action == Write {
		v.writeInDoubt = true
		v.scheduleRead(now.Add(retryDelay))
	}
	v.backOff(now, recoveryDelay)
	return Step{}
}

// recordFailure records that a read failed, or was too slow to allow an acquire.
func (v *Voter) recordFailure(now time.Time, reason string) {
	v.status.ReadDone, v.status.ReadError = true, protocol.SanitizeLine(reason, protocol.MaxWitnessFaultLength)
	v.scheduleRead(now.Add(recoveryDelay))
}

// backOff delays the next attempt at the current task, by retryDelay for an acquire and by releaseDelay for a release.
func (v *Voter) backOff(now time.Time, releaseDelay time.Duration) {
	if v.task == acquiring {
		v.acquireAt = now.Add(retryDelay)
	}
	if v.task == releasing {
		v.releaseAt = now.Add(releaseDelay)
	}
}

// scheduleRead schedules the next read for no later than t.
func (v *Voter) scheduleRead(t time.Time) {
	if t.Before(v.readAt) {
		v.readAt = t
	}
}
