// Package witness implements the protocol that lets an S3-compatible bucket act as the third Raft voter in a cluster of
// two monitors. The witness has no process of its own. Each monitor responds locally to the Raft messages it addresses
// to the witness, and conditional writes to a single [Object] keep the two monitors' responses consistent. The package
// performs no I/O and never reads the clock.
//
// Start with [Rules] in rules.go, which enforces safety. [Voter] in voter.go decides when to apply the rules. See
// "Witness" in PROTOCOL.md.
//
// The package is part of the pure core, and may import only pkg/protocol and pkg/problem.
package witness

import (
	"slices"
	"time"
)

// Object is the witness state stored in the bucket. It records which monitors are in sync.
type Object struct {
	InSync []string `json:"in_sync"` // Raft IDs of the monitors that have every committed entry
	Index  uint64   `json:"index"`   // lower bound on their last log index; used to detect a stale log
	// Nonce is unique to each write. Without it, rewriting the same contents would yield the same ETag, and a delayed
	// conditional write could still succeed (the ABA problem).
	Nonce string `json:"nonce"`
}

// Role is a monitor's Raft role.
type Role uint8

// The Raft roles.
const (
	Follower Role = iota
	Candidate
	Leader
)

// Raft is a point-in-time copy of the local monitor's Raft state.
type Raft struct {
	Term         uint64
	Role         Role
	HasLeader    bool          // the monitor knows the current leader
	LastIndex    uint64        // index of the last log entry
	CommitIndex  uint64        // commit index
	Monitors     []string      // IDs of the voting monitors, including this one
	SinceContact time.Duration // time since a peer last responded to a Raft RPC
}

// Progress pairs a term with a log index.
type Progress struct{ Term, Index uint64 }

// Action tells the caller what to do next.
type Action uint8

// Done and Reject end an operation. After any other action, the caller reports the result to the method shown.
const (
	Done      Action = iota // nothing remains to be done
	Reject                  // the rules rejected the operation
	WriteLog                // write to the local Raft log, then call HandleLogWrite
	Read                    // read the object, then call HandleRead
	QueryPeer               // query the peer's term and commit index, then call HandlePeerResponses
	Write                   // write the object conditionally, then call HandleWrite
)

// Step is an action and its arguments.
type Step struct {
	Action Action
	// Object and ETag are set only for Write. The write must fail unless the stored object's ETag matches or, if ETag
	// is empty, no object exists.
	Object Object
	ETag   string
}

// Rules enforces the safety rules of the witness protocol for one monitor. Its state is held only in memory, and is
// reset when the monitor restarts or the bucket is replaced.
//
// A monitor and the witness together form a quorum, so the monitor can commit entries that its peer lacks. The peer
// must not receive the witness's vote until it has caught up. An ordinary Raft voter guarantees this by comparing the
// candidate's log with its own, but the witness keeps no log, because every commit would then need a request to the
// bucket. Instead, the protocol maintains one invariant: every monitor listed in the [Object] has every committed
// entry.
//
// Two operations modify the object:
//   - An acquire ([Rules.Acquire]) rewrites it to list only this monitor, which then holds the witness for one term.
//     The witness acknowledges uncommitted entries only for the monitor that holds it.
//   - A release ([Rules.Release]) rewrites it to list all monitors. Before the write, the peer must show that it has
//     every entry the witness has acknowledged, and this monitor must stop holding the witness. If the peer has been
//     removed, the remaining monitor may rewrite the object only while it holds the witness, and continues to hold it.
//
// A write can take effect long after its sender has timed out or restarted, so a monitor cannot infer the object's
// state from the requests it has sent. It relies only on compare-and-swap: of all writes conditional on the same ETag,
// at most one succeeds. This has two consequences:
//   - An acquire always writes, even if the object already lists only this monitor, because the write of an earlier
//     release may still be in flight.
//   - A release reads the object before it queries the peer. A concurrent acquire by the peer then either appears in
//     the peer's response as a higher term, or changes the ETag so that the release fails.
//
// The caller runs one operation at a time, step by step. After an error it must abandon the operation and must not
// retry the request. [Rules.Acknowledge] may be called between any two steps. Rules is not safe for concurrent use: a
// single mutex must guard all calls, so that no acknowledgement can occur between the moment [Rules.HandlePeerResponses]
// checks the peer's progress and the moment it gives up the witness.
type Rules struct {
	self         string   // this monitor's Raft ID
	heldTerm     uint64   // term in which this monitor holds the witness, or 0
	acknowledged Progress // latest term in which the witness acknowledged entries, and the highest such index
	current      operation
}

// operation is the state of the acquire or release in progress.
type operation struct {
	acquireTerm uint64 // term being acquired, or 0 for a release
	nonce       string // nonce for the operation's single write
	etag        string // ETag returned by the operation's read
}

// NewRules returns the initial Rules for the monitor whose Raft ID is self.
func NewRules(self string) Rules { return Rules{self: self} }

// IsHeld reports whether this monitor holds the witness in the given term.
func (r *Rules) IsHeld(term uint64) bool { return r.heldTerm != 0 && r.heldTerm == term }

// Acknowledge reports whether the witness acknowledges the log up to index for the leader of term, and if so
// records the acknowledgement. If index is greater than the commit index committed, this monitor must hold the witness
// in that term.
func (r *Rules) Acknowledge(term, index, committed uint64) bool {
	if !r.IsHeld(term) && index > committed {
		return false
	}

	if a := r.acknowledged; term > a.Term || (term == a.Term && index > a.Index) {
		r.acknowledged = Progress{term, index}
	}
	return true
}

// Acquire starts acquiring the witness for term. The nonce must be unique. The first step is a write to the local log,
// so that a monitor with a stalled or full disk cannot lock out its healthy peer.
func (r *Rules) Acquire(term uint64, nonce string) Step {
	r.current = operation{acquireTerm: term, nonce: nonce}
	return Step{Action: WriteLog}
}

// HandleLogWrite continues an acquire after the log write has succeeded.
func (r *Rules) HandleLogWrite() Step { return Step{Action: Read} }

// Release starts a release. The nonce must be unique. The leader also runs a release when it does not hold the witness,
// to create a missing object or to update [Object.Index].
func (r *Rules) Release(nonce string) Step {
	r.current = operation{nonce: nonce}
	return Step{Action: Read}
}

// CanAcquire reports whether this monitor is eligible to acquire the witness: o must list it, and its log must reach
// o.Index.
func (r *Rules) CanAcquire(o Object, raft Raft) bool {
	return slices.Contains(o.InSync, r.self) && raft.LastIndex >= o.Index
}

// HandleRead continues the current operation with the result of reading the object. An empty etag means that the object
// does not exist. The caller must sample raft after the read has completed.
func (r *Rules) HandleRead(o Object, etag string, raft Raft) Step {
	r.current.etag = etag
	switch {
	case r.current.acquireTerm == 0 && etag == "":
		// Create an empty object and let the next release add the monitors. A create-if-absent write cannot detect that
		// an object was created, acquired and deleted since the read.
		return r.write(Object{InSync: []string{}})
	case r.current.acquireTerm == 0 && raft.LastIndex < o.Index:
		// This cluster may be a clone of a cluster that still uses the object. A write would undo the original's
		// acquire.
		return Step{Action: Reject}
	case r.current.acquireTerm == 0:
		return Step{Action: QueryPeer}
	case !r.CanAcquire(o, raft):
		return Step{Action: Reject}
	case raft.Term != r.current.acquireTerm || raft.Role == Follower:
		return Step{Action: Reject}
	}

	return r.write(Object{InSync: []string{r.self}, Index: o.Index})
}

// CanRelease reports whether every peer is known to have all committed entries. responses contains each peer's term and
// commit index, keyed by Raft ID. If there are no peers, CanRelease reports whether this monitor holds the witness. In
// either case it returns false until the witness has acknowledged an entry in the current term.
func (r *Rules) CanRelease(responses map[string]Progress, raft Raft) bool {
	if r.acknowledged.Term != raft.Term {
		return false // Only an entry from the current term proves that a peer has all entries from earlier terms.
	}

	if len(raft.Monitors) == 1 {
		// No peer can confirm that this monitor is still the leader. The peer's removal may not have committed, and the
		// peer may have acquired the witness.
		return r.IsHeld(raft.Term)
	}

	for _, id := range raft.Monitors {
		if a := responses[id]; id != r.self && (a.Term != raft.Term || a.Index < r.acknowledged.Index) {
			return false
		}
	}
	return true
}

// HandlePeerResponses continues a release with the peers' responses. The peers must have been queried after the object
// was read.
func (r *Rules) HandlePeerResponses(responses map[string]Progress, raft Raft) Step {
	if !r.CanRelease(responses, raft) {
		return Step{Action: Reject}
	}

	if len(raft.Monitors) > 1 { // A sole monitor keeps the witness: if its write failed, it could never reacquire it.
		r.heldTerm = 0
	}
	return r.write(Object{InSync: raft.Monitors, Index: r.acknowledged.Index})
}

// write returns the step for the current operation's single conditional write.
func (r *Rules) write(o Object) Step {
	o.Nonce = r.current.nonce
	return Step{Action: Write, Object: o, ETag: r.current.etag}
}

// HandleWrite completes the current operation. It must be called only after the store has confirmed the write.
func (r *Rules) HandleWrite() {
	if r.current.acquireTerm != 0 {
		r.heldTerm = r.current.acquireTerm
	}
}

// Observe must be called with every object that is read. If o lists another monitor, this monitor stops holding the
// witness. A holder can see such an object only if an older version was restored in the bucket. The next acquire
// repairs the object, provided that the peer does not acquire the witness first.
func (r *Rules) Observe(o Object) {
	if slices.ContainsFunc(o.InSync, func(id string) bool { return id != r.self }) {
		r.heldTerm = 0
	}
}
