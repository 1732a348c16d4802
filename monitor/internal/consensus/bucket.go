package consensus

import (
	"context"
	"errors"
	"io"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"understudy.example/pkg/protocol/witness"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

// errWitnessNotHeld is the error of a message to the bucket, if its vote does not count for this monitor.
var errWitnessNotHeld = errors.New("this monitor does not hold the witness")

// bucket is the voter in Raft's configuration whose address is a URL, with what this monitor knows of it. A bucket
// that is added again has a new id, and so a new value of this type.
type bucket struct {
	Member
	store   *Store
	changed wake.Signal // is sent after each result of a step
	// hasPassed is true if the store has passed the last test. It is false before the first one.
	hasPassed atomic.Bool

	mu    sync.Mutex // guards voter; never held during a request or a write to the log
	voter *witness.Voter
}

// objectURL returns the URL of the object with this name, in the bucket at an address.
func objectURL(address, name string) string { return strings.TrimSuffix(address, "/") + "/" + name }

// bucket returns the bucket in Raft's newest configuration, or nil. It also keeps Raft's election timeout in step
// with that: a slow bucket would never answer within the usual one.
func (s *Store) bucket() *bucket {
	s.bucketMu.Lock()
	defer s.bucketMu.Unlock()
	var member Member
	for _, server := range s.raft.GetConfiguration().Configuration().Servers {
		if wire.IsBucket(string(server.Address)) {
			member = memberOf(server)
		}
	}
	if (s.lastBucket == nil && member.ID == "") || (s.lastBucket != nil && s.lastBucket.Member == member) {
		return s.lastBucket
	}
	conf := s.raft.ReloadableConfig()
	s.lastBucket, conf.ElectionTimeout = nil, electionTimeout
	if member.ID != "" {
		s.lastBucket, conf.ElectionTimeout = &bucket{Member: member, store: s, voter: witness.NewVoter(s.id())}, witness.Timeout
	}
	_ = s.raft.ReloadConfig(conf) // Both timeouts are valid.
	s.bucketDue.Notify()
	return s.lastBucket
}

// withVoter calls the voter under its mutex, with the time and the state of Raft.
func (b *bucket) withVoter(fn func(v *witness.Voter, now time.Time, r witness.Raft)) {
	b.mu.Lock()
	defer b.mu.Unlock()
	fn(b.voter, time.Now(), b.store.raftState())
}

// raftState describes Raft to the voter. None of these calls waits for Raft's goroutines.
func (s *Store) raftState() witness.Raft {
	r := witness.Raft{Term: s.raft.CurrentTerm(), SinceContact: s.transport.sinceContact()}
	switch state := s.raft.State(); {
	case !s.link.isOpen() || s.raft.CurrentTerm() != r.Term: // As a follower, this monitor neither takes nor shares.
	case state == raft.Leader:
		r.Role = witness.Leader
	case state == raft.Candidate:
		r.Role = witness.Candidate
	}
	r.LastEntry, r.Committed = s.raft.LastIndex(), s.raft.CommitIndex()
	for _, m := range s.members() {
		if m.Voter {
			r.Monitors = append(r.Monitors, m.ID)
		}
	}
	return r
}

// status returns what this monitor knows of the bucket.
func (b *bucket) status() (s witness.Status) {
	b.withVoter(func(v *witness.Voter, _ time.Time, r witness.Raft) { s = v.Status(r) })
	return s
}

// lists reports whether the object has a monitor, as far as this one knows.
func (b *bucket) lists(id string) bool { return slices.Contains(b.status().InSync, id) }

// await asks the voter until it has decided, and returns its answer. It returns false if ctx ends first. Raft
// announces neither commits nor its role, so it also asks at each heartbeat.
func (b *bucket) await(ctx context.Context, ask func(*witness.Voter, time.Time, witness.Raft) (yes, decided bool)) bool {
	for {
		changed := b.changed.Next()
		var yes, decided bool
		b.withVoter(func(v *witness.Voter, now time.Time, r witness.Raft) { yes, decided = ask(v, now, r) })
		b.store.bucketDue.Notify()
		if decided {
			return yes
		}
		select {
		case <-ctx.Done():
			return false
		case <-changed:
		case <-time.After(heartbeatInterval):
		}
	}
}

// witnessTransport is the transport that Raft uses. It passes messages for monitors on, and answers those for the
// bucket by itself, as [witness.Voter] decides.
//
// It makes no request to the bucket. Raft's goroutines only tell the voter what they wait for, and one goroutine of
// the membership carries out all steps: see [Membership.runWitness]. So one take or share runs at a time, and none
// begins once the monitor stops. A monitor that took the vote just before its end would lock out the one that stays.
//
// The bucket answers only while the link is open. So a monitor whose log is not checked yet, or that has fallen
// silent, has no vote of the bucket either. Each answer has the term of its request: the bucket has none of its own.
type witnessTransport struct {
	*pacedTransport
	store       *Store
	lastContact atomic.Pointer[time.Time] // when another monitor has last answered
}

// sinceContact returns the time since another monitor has answered a vote request, a heartbeat or entries.
func (t *witnessTransport) sinceContact() time.Duration {
	if responses := t.lastContact.Load(); responses != nil {
		return time.Since(*responses)
	}
	return witness.PeerTimeout
}

// recordContact passes the result of a message to a monitor through, and notes a success.
func (t *witnessTransport) recordContact(err error) error {
	if err == nil {
		t.lastContact.Store(new(time.Now()))
	}
	return err
}

// bucketByID returns the bucket with this id, or nil if it was removed or the link is not open.
func (t *witnessTransport) bucketByID(id raft.ServerID) *bucket {
	if !t.store.link.isOpen() { // It opens only after Raft has started, so the store is complete below.
		return nil
	}
	if b := t.store.bucket(); b != nil && b.ID == string(id) {
		return b
	}
	return nil
}

// RequestPreVote implements [raft.WithPreVote]. The bucket says yes if a read shows that a take could succeed.
func (t *witnessTransport) RequestPreVote(
	id raft.ServerID, target raft.ServerAddress, args *raft.RequestPreVoteRequest, resp *raft.RequestPreVoteResponse,
) error {
	if !wire.IsBucket(string(target)) {
		return t.pacedTransport.RequestPreVote(id, target, args, resp)
	}
	resp.Term = args.Term
	if b := t.bucketByID(id); b != nil {
		ctx, cancel := context.WithTimeout(t.ctx, witness.PreVoteTimeout) // A later pre-vote prolongs the voter's own limit.
		defer cancel()
		b.withVoter(func(v *witness.Voter, now time.Time, _ witness.Raft) { v.RequestPreVote(now) })
		resp.Granted = b.await(ctx, (*witness.Voter).PreVote)
	}
	return nil
}

// RequestVote implements [raft.Transport]. The bucket says yes after a take.
//
// It says no to a candidate that has an entry of the term in which it stands, because that term has a leader. After a
// transfer of the leadership, Raft lets a candidate accept such entries and go on standing. The leader may then share,
// and the candidate's take would give the term a second leader.
func (t *witnessTransport) RequestVote(
	id raft.ServerID, target raft.ServerAddress, args *raft.RequestVoteRequest, resp *raft.RequestVoteResponse,
) error {
	if !wire.IsBucket(string(target)) {
		return t.recordContact(t.pacedTransport.RequestVote(id, target, args, resp))
	}
	resp.Term = args.Term
	if b := t.bucketByID(id); b != nil {
		b.withVoter(func(v *witness.Voter, now time.Time, _ witness.Raft) { v.RequestVote(now, args.Term) })
		resp.Granted = b.await(t.ctx, func(v *witness.Voter, now time.Time, _ witness.Raft) (granted, decided bool) {
			if t.store.lastLogTerm() >= args.Term {
				return false, true
			}
			return v.Vote(now, args.Term)
		})
	}
	return nil
}

// lastLogTerm returns the term of the newest entry, which may be in a snapshot.
func (s *Store) lastLogTerm() uint64 {
	stats := s.raft.Stats()
	inLog, _ := strconv.ParseUint(stats["last_log_term"], 10, 64)
	inSnapshot, _ := strconv.ParseUint(stats["last_snapshot_term"], 10, 64)
	return max(inLog, inSnapshot)
}

// AppendEntries implements [raft.Transport]. Entries for the bucket wait for as long as this monitor leads in their
// term. After errors, Raft would pause for up to ten seconds, also when the bucket is back.
func (t *witnessTransport) AppendEntries(
	id raft.ServerID, target raft.ServerAddress, args *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	if !wire.IsBucket(string(target)) {
		return t.recordContact(t.pacedTransport.AppendEntries(id, target, args, resp))
	}
	if isHeartbeat(args) {
		t.awaitTick()
	}
	b := t.bucketByID(id)
	if b == nil {
		return errWitnessNotHeld
	}
	resp.Term = args.Term
	resp.Success = b.await(t.ctx, func(v *witness.Voter, now time.Time, r witness.Raft) (yes, decided bool) {
		switch {
		case r.Role != witness.Leader || r.Term != args.Term:
			return false, true
		case len(args.Entries) == 0:
			return v.Heartbeat(now, r), true
		}
		yes = v.Acknowledge(now, args.Term, args.Entries[len(args.Entries)-1].Index, r)
		return yes, yes
	})
	if !resp.Success {
		return errWitnessNotHeld
	}
	return nil
}

// InstallSnapshot implements [raft.Transport]. The bucket acknowledges a snapshot, which has only committed entries.
func (t *witnessTransport) InstallSnapshot(
	id raft.ServerID, target raft.ServerAddress, args *raft.InstallSnapshotRequest, resp *raft.InstallSnapshotResponse,
	data io.Reader,
) error {
	if !wire.IsBucket(string(target)) {
		return t.pacedTransport.InstallSnapshot(id, target, args, resp, data)
	}
	resp.Term, resp.Success = args.Term, true
	return nil
}

// AppendEntriesPipeline implements [raft.Transport]. The bucket has no pipeline.
func (t *witnessTransport) AppendEntriesPipeline(id raft.ServerID, target raft.ServerAddress) (raft.AppendPipeline, error) {
	if !wire.IsBucket(string(target)) {
		return t.pacedTransport.AppendEntriesPipeline(id, target)
	}
	return nil, raft.ErrPipelineReplicationNotSupported
}

// TimeoutNow implements [raft.Transport]. The leadership cannot be transferred to the bucket.
func (t *witnessTransport) TimeoutNow(
	id raft.ServerID, target raft.ServerAddress, args *raft.TimeoutNowRequest, resp *raft.TimeoutNowResponse,
) error {
	if !wire.IsBucket(string(target)) {
		return t.pacedTransport.TimeoutNow(id, target, args, resp)
	}
	return errors.New("a witness cannot become leader")
}
