// Package witness decides how a bucket votes beside two monitors. The bucket is a third voter in Raft, but no process
// runs for it: each monitor answers its own messages to the bucket, and one small [Object] keeps the two from
// contradicting each other. The package knows no clock, disk or network.
//
// Read rules.go first: [Rules] keep the committed entries safe. In voter.go, [Voter] decides when they are used.
// See ../DESIGN.md, "A bucket as the third vote".
package witness

import (
	"slices"
	"time"
)

// Object is the content of the object in the bucket: the in-sync set of the monitors.
type Object struct {
	InSync []string `json:"in_sync"` // Raft ids of monitors that have every committed entry
	Entry  uint64   `json:"entry"`   // they have at least this entry; an older copy of a log falls short of it
	// Nonce is new in each write. Otherwise equal contents would have equal ETags, and a delayed write could succeed.
	Nonce string `json:"nonce"`
}

// Role is a monitor's role in Raft.
type Role uint8

// These are Raft's roles.
const (
	Follower Role = iota
	Candidate
	Leader
)

// Raft is the state of this monitor's Raft at one moment.
type Raft struct {
	Term         uint64
	Role         Role
	LastEntry    uint64        // the newest entry of the log
	Committed    uint64        // the newest entry that is known to be committed
	Monitors     []string      // the ids of the monitors that vote, including this one
	SinceContact time.Duration // the time since another monitor has answered a message of Raft
}

// Progress is a term, and an entry of the log.
type Progress struct{ Term, Entry uint64 }

// Action is what the caller must do next.
type Action uint8

// These are the actions. The caller reports the result of each of the last four by the method that is named.
const (
	Done      Action = iota // nothing is left to do
	Reject                  // nothing is left to do, and the rules did not allow the take or share
	WriteLog                // write to this monitor's log; LogWritten
	Read                    // read the object; Read
	QueryPeer               // ask the other monitor for its term and its newest committed entry; Met
	Write                   // write the object on a condition; Written
)

// Step is an action with its arguments.
type Step struct {
	Action Action
	// Object and ETag belong to Write. The store must refuse it unless the object has this ETag. With an empty ETag,
	// it must refuse it unless there is no object.
	Object Object
	ETag   string
}

// Rules is what one monitor keeps in memory about the bucket's vote. A restart loses it, and so does a new bucket.
//
// The problem. With the bucket's vote, one monitor is a majority. It can then commit entries that the other lacks.
// The other must not get that vote before it has them. A voter of Raft ensures that with a log of its own. The bucket
// has none, because then each change would need the bucket.
//
// The invariant. Each monitor in the object has every committed entry. Two procedures change the object:
//   - A take writes it with only this monitor, which then holds the vote for one term. Only while it holds does the
//     bucket's vote count for an entry that is not committed yet.
//   - A share writes it with all monitors. Before that, the other has shown that it has every entry for which the
//     bucket's vote has counted, and this monitor has stopped holding. If the other was removed, this monitor shares
//     only while it holds, and goes on holding.
//
// Why it is hard. A write can succeed long after its sender has given up, or has restarted. So a monitor never knows
// the object from its own requests. It relies only on the condition of each write: of all writes on one ETag, one
// succeeds. That is why a take always writes, even if the object names only this monitor already: a write of both may
// still be on its way. And it is why a share reads before it asks: a take of the other monitor then either shows in
// its answer, as a higher term, or changes the ETag.
//
// The caller runs one take or share at a time, step by step. After an error it drops the rest, and never sends a
// request again. [Rules.Acknowledge] may come between any two steps. One mutex must guard all calls: Met compares and
// stops holding in one call, so that no acknowledgement comes in between.
type Rules struct {
	self         string   // this monitor's Raft id
	held         uint64   // the term for which this monitor holds the vote, or 0
	acknowledged Progress // the newest entry that was acknowledged for the bucket, and the term in which
	current      operation
}

// operation is the take or share that runs.
type operation struct {
	acquireTerm uint64 // the term of a take; 0 for a share
	nonce       string // of its one write
	etag        string // that its read has returned
}

// NewRules returns the rules of the monitor with this Raft id.
func NewRules(self string) Rules { return Rules{self: self} }

// Holds reports whether this monitor has the bucket's vote in a term.
func (r *Rules) Holds(term uint64) bool { return r.held != 0 && r.held == term }

// Acknowledge reports whether the bucket's vote counts for the entries up to one, at the leader of a term. committed
// is the newest committed entry.
func (r *Rules) Acknowledge(term, entry, committed uint64) bool {
	if !r.Holds(term) && entry > committed {
		return false
	}
	if a := r.acknowledged; term > a.Term || (term == a.Term && entry > a.Entry) {
		r.acknowledged = Progress{term, entry}
	}
	return true
}

// Acquire begins a take for a term. nonce must be new. The first step is a write to the log: a monitor whose disk hangs
// or is full must not lock out the healthy one.
func (r *Rules) Acquire(term uint64, nonce string) Step {
	r.current = operation{acquireTerm: term, nonce: nonce}
	return Step{Action: WriteLog}
}

// LogWritten continues a take after the write to the log.
func (r *Rules) LogWritten() Step { return Step{Action: Read} }

// Release begins a share. nonce must be new.
func (r *Rules) Release(nonce string) Step {
	r.current = operation{nonce: nonce}
	return Step{Action: Read}
}

// CanAcquire reports whether an object allows this monitor to take.
func (r *Rules) CanAcquire(o Object, raft Raft) bool {
	return slices.Contains(o.InSync, r.self) && raft.LastEntry >= o.Entry
}

// Read continues after the read of the object. An empty ETag means that there is none. raft must be from after the read.
func (r *Rules) Read(o Object, etag string, raft Raft) Step {
	r.current.etag = etag
	switch {
	case r.current.acquireTerm == 0 && etag == "":
		// The monitors are left to the next share. Since this read, an object may have been created, taken and deleted.
		return r.write(Object{InSync: []string{}})
	case r.current.acquireTerm == 0 && raft.LastEntry < o.Entry:
		// This cluster may be a copy of one that still uses the object. A write would undo the original's take.
		return Step{Action: Reject}
	case r.current.acquireTerm == 0:
		return Step{Action: QueryPeer}
	case !r.CanAcquire(o, raft):
		return Step{Action: Reject}
	case raft.Term != r.current.acquireTerm || raft.Role == Follower:
		return Step{Action: Reject}
	}
	return r.write(Object{InSync: []string{r.self}, Entry: o.Entry})
}

// CanRelease reports whether the other monitors have every committed entry, by their answers. answers has their terms
// and their newest committed entries, by id. If there is no other monitor, it reports whether this one holds.
func (r *Rules) CanRelease(responses map[string]Progress, raft Raft) bool {
	if r.acknowledged.Term != raft.Term {
		return false // Only an entry of this term shows that a monitor has those of all earlier terms.
	}
	if len(raft.Monitors) == 1 {
		// No answer shows that this monitor still leads. The removal of the other may be uncommitted, and the other
		// may have taken.
		return r.Holds(raft.Term)
	}
	for _, id := range raft.Monitors {
		if a := responses[id]; id != r.self && (a.Term != raft.Term || a.Entry < r.acknowledged.Entry) {
			return false
		}
	}
	return true
}

// PeersQueried continues a share with the answers of the other monitors, which were asked after the read.
func (r *Rules) PeersQueried(responses map[string]Progress, raft Raft) Step {
	if !r.CanRelease(responses, raft) {
		return Step{Action: Reject}
	}
	if len(raft.Monitors) > 1 { // The only monitor goes on holding. If its write failed, it could never take again.
		r.held = 0
	}
	return r.write(Object{InSync: raft.Monitors, Entry: r.acknowledged.Entry})
}

// write returns the one write of the current procedure.
func (r *Rules) write(o Object) Step {
	o.Nonce = r.current.nonce
	return Step{Action: Write, Object: o, ETag: r.current.etag}
}

// Written ends a take or share whose write the store has confirmed.
func (r *Rules) Written() {
	if r.current.acquireTerm != 0 {
		r.held = r.current.acquireTerm
	}
}

// Observe is called with each object that was read. It ends the hold if the object names another monitor, which only an
// older version that was put back can do. The next take then repairs the object, if it comes before the other's.
func (r *Rules) Observe(o Object) {
	if slices.ContainsFunc(o.InSync, func(id string) bool { return id != r.self }) {
		r.held = 0
	}
}
