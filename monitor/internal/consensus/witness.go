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

	"understudy.example/monitor/witness"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/wire"
)

// errWitnessNotHeld is returned for an RPC to the witness that it does not acknowledge for this monitor.
var errWitnessNotHeld = errors.New("this monitor does not hold the tiebreaker")

// witnessState is the witness, the Raft voter whose address is a URL, together with this monitor's state for it. A bucket
// that is added again gets a new ID, and therefore a new value of this type.
type witnessState struct {
	Member
	store   *Store
	changed wake.Signal // signaled after each step result
	// testPassed is set if the last conformance test passed. It is false before the first test.
	testPassed atomic.Bool
	// lifetime is done once the witness has left the Raft configuration.
	lifetime    context.Context
	endLifetime context.CancelFunc

	mu    sync.Mutex // guards voter; never held across a request or a log write
	voter *witness.Voter
}

// objectURL returns the URL of the named object in the bucket at address.
func objectURL(address, name string) string { return strings.TrimSuffix(address, "/") + "/" + name }

// witness returns the witness in the latest Raft configuration, or nil. It also adjusts Raft's election timeout to
// match, because a slow object store would never respond within the default.
func (s *Store) witness() *witnessState {
	s.witnessMu.Lock()
	defer s.witnessMu.Unlock()

	// Raft does not announce configuration changes, so compare on every call.
	var member Member
	for _, server := range s.raft.GetConfiguration().Configuration().Servers {
		if wire.IsWitnessAddress(string(server.Address)) {
			member = serverMember(server)
		}
	}
	if (s.lastWitness == nil && member.ID == "") || (s.lastWitness != nil && s.lastWitness.Member == member) {
		return s.lastWitness
	}
	if s.lastWitness != nil {
		s.lastWitness.endLifetime()
	}

	// The witness was added, removed or replaced.
	conf := s.raft.ReloadableConfig()
	s.lastWitness = nil
	conf.ElectionTimeout = electionTimeout
	if member.ID != "" {
		s.lastWitness = &witnessState{Member: member, store: s, voter: witness.NewVoter(s.id())}
		s.lastWitness.lifetime, s.lastWitness.endLifetime = context.WithCancel(context.Background())
		conf.ElectionTimeout = witness.Timeout
	}
	_ = s.raft.ReloadConfig(conf) // Both timeouts are valid.

	s.wakeWitness.Notify()
	return s.lastWitness
}

// withVoter calls fn with w.mu held, passing the voter, the current time and the Raft state.
func (w *witnessState) withVoter(fn func(v *witness.Voter, now time.Time, r witness.Raft)) {
	w.mu.Lock()
	defer w.mu.Unlock()
	fn(w.voter, time.Now(), w.store.raftState())
}

// raftState samples the Raft state for the voter. None of these calls blocks on Raft's goroutines.
func (s *Store) raftState() witness.Raft {
	r := witness.Raft{Term: s.raft.CurrentTerm(), SinceContact: s.transport.sinceContact()}
	switch state := s.raft.State(); {
	case !s.link.isOpen() || s.raft.CurrentTerm() != r.Term: // Report a follower, which neither acquires nor releases.
	case state == raft.Leader:
		r.Role = witness.Leader
	case state == raft.Candidate:
		r.Role = witness.Candidate
	}

	_, leader := s.raft.LeaderWithID()
	r.HasLeader = leader != ""
	r.LastIndex = s.raft.LastIndex()
	r.CommitIndex = s.raft.CommitIndex()
	for _, m := range s.members() {
		if m.Voter {
			r.Monitors = append(r.Monitors, m.ID)
		}
	}
	return r
}

// status returns what this monitor knows about the witness.
func (w *witnessState) status() (s protocol.WitnessStatus) {
	w.withVoter(func(v *witness.Voter, _ time.Time, r witness.Raft) { s = v.Status(r) })
	return s
}

// isLeaderWithoutQuorum reports whether this monitor leads only because it may still acquire the witness. That lasts for
// seconds, in which its peer may already have taken over.
func (w *witnessState) isLeaderWithoutQuorum() (result bool) {
	w.withVoter(func(v *witness.Voter, _ time.Time, r witness.Raft) {
		result = r.Role == witness.Leader && !v.HasQuorum(r)
	})
	return result
}

// isListed reports whether the last known witness object lists the given monitor.
func (w *witnessState) isListed(id string) bool { return slices.Contains(w.status().InSync, id) }

// await polls the voter until it reaches a decision, and returns that decision, or false if ctx is done first. Raft
// signals neither commits nor role changes, so await also polls at the heartbeat interval.
func (w *witnessState) await(
	ctx context.Context, poll func(*witness.Voter, time.Time, witness.Raft) (granted, decided bool),
) bool {
	for {
		// Subscribe before polling, so that no change is missed.
		changed := w.changed.Next()

		var granted, decided bool
		w.withVoter(func(v *witness.Voter, now time.Time, r witness.Raft) { granted, decided = poll(v, now, r) })
		w.store.wakeWitness.Notify()
		if decided {
			return granted
		}

		select {
		case <-ctx.Done():
			return false
		case <-changed:
		case <-time.After(heartbeatInterval):
		}
	}
}

// witnessTransport is the transport used by Raft. It passes RPCs for monitors through, and responds locally to RPCs for
// the witness as directed by [witness.Voter].
//
// It never contacts the bucket itself. Raft's goroutines only tell the voter what they are waiting for, and
// [Membership.runWitness] executes all steps in a single goroutine. As a result, at most one acquire or release runs at
// a time, and none starts during shutdown, when acquiring the witness would lock out the surviving monitor.
//
// The witness responds only while the link is open, so a monitor that is isolated or has not yet verified its log
// cannot use it either. The witness has no term of its own, so each response echoes the request's term.
type witnessTransport struct {
	*pacedTransport
	store       *Store
	lastContact atomic.Pointer[time.Time] // when a peer last responded
}

// sinceContact returns the time since a peer last responded to RequestVote or AppendEntries, including heartbeats.
func (t *witnessTransport) sinceContact() time.Duration {
	if at := t.lastContact.Load(); at != nil {
		return time.Since(*at)
	}
	return witness.PeerTimeout
}

// recordContact updates lastContact if an RPC to a peer succeeded, and returns err unchanged.
func (t *witnessTransport) recordContact(err error) error {
	if err == nil {
		t.lastContact.Store(new(time.Now()))
	}
	return err
}

// witnessByID returns the witness with the given ID, or nil if it has been removed or the link is not open.
func (t *witnessTransport) witnessByID(id raft.ServerID) *witnessState {
	if !t.store.link.isOpen() { // The link opens only after Raft has started, so the store is fully initialized below.
		return nil
	}
	if w := t.store.witness(); w != nil && w.ID == string(id) {
		return w
	}
	return nil
}

// RequestPreVote implements [raft.WithPreVote]. The witness grants a pre-vote if a read shows that an acquire could
// succeed.
func (t *witnessTransport) RequestPreVote(
	id raft.ServerID, target raft.ServerAddress, args *raft.RequestPreVoteRequest, resp *raft.RequestPreVoteResponse,
) error {
	if !wire.IsWitnessAddress(string(target)) {
		return t.pacedTransport.RequestPreVote(id, target, args, resp)
	}

	resp.Term = args.Term
	if w := t.witnessByID(id); w != nil {
		ctx, cancel := context.WithTimeout(t.ctx, witness.PreVoteTimeout) // A later pre-vote extends the voter's own deadline.
		defer cancel()

		w.withVoter(func(v *witness.Voter, now time.Time, _ witness.Raft) { v.RequestPreVote(now) })
		resp.Granted = w.await(ctx, (*witness.Voter).PreVote)
	}
	return nil
}

// RequestVote implements [raft.Transport]. The witness grants its vote after a successful acquire.
//
// It denies a candidate whose log contains an entry from the election's term, because that term already has a leader.
// After a leadership transfer, Raft lets a candidate accept such entries while it continues to campaign. If the leader
// then released the witness and the candidate acquired it, the term would have two leaders.
func (t *witnessTransport) RequestVote(
	id raft.ServerID, target raft.ServerAddress, args *raft.RequestVoteRequest, resp *raft.RequestVoteResponse,
) error {
	if !wire.IsWitnessAddress(string(target)) {
		return t.recordContact(t.pacedTransport.RequestVote(id, target, args, resp))
	}

	resp.Term = args.Term
	if w := t.witnessByID(id); w != nil {
		w.withVoter(func(v *witness.Voter, now time.Time, _ witness.Raft) { v.RequestVote(now, args.Term) })
		resp.Granted = w.await(t.ctx, func(v *witness.Voter, now time.Time, _ witness.Raft) (granted, decided bool) {
			if t.store.lastLogTerm() >= args.Term {
				return false, true
			}
			return v.Vote(now, args.Term)
		})
	}
	return nil
}

// lastLogTerm returns the term of the last entry, which may have been compacted into a snapshot.
func (s *Store) lastLogTerm() uint64 {
	stats := s.raft.Stats()
	logTerm, _ := strconv.ParseUint(stats["last_log_term"], 10, 64)
	snapshotTerm, _ := strconv.ParseUint(stats["last_snapshot_term"], 10, 64)
	return max(logTerm, snapshotTerm)
}

// AppendEntries implements [raft.Transport]. Entries for the witness block for as long as this monitor leads in their
// term. Returning errors instead would make Raft back off for up to ten seconds, even after the bucket has recovered.
func (t *witnessTransport) AppendEntries(
	id raft.ServerID, target raft.ServerAddress, args *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	if !wire.IsWitnessAddress(string(target)) {
		return t.recordContact(t.pacedTransport.AppendEntries(id, target, args, resp))
	}

	if isHeartbeat(args) {
		t.awaitTick()
	}
	w := t.witnessByID(id)
	if w == nil {
		return errWitnessNotHeld
	}

	// Respond in the witness's place, once the voter has decided.
	resp.Term = args.Term
	resp.Success = w.await(t.ctx, func(v *witness.Voter, now time.Time, r witness.Raft) (granted, decided bool) {
		switch {
		case r.Role != witness.Leader || r.Term != args.Term:
			return false, true
		case len(args.Entries) == 0:
			return v.Heartbeat(now, r), true
		}
		granted = v.Acknowledge(now, args.Term, args.Entries[len(args.Entries)-1].Index, r)
		return granted, granted
	})
	if !resp.Success {
		return errWitnessNotHeld
	}
	return nil
}

// InstallSnapshot implements [raft.Transport]. The witness always acknowledges a snapshot, since it contains only
// committed entries.
func (t *witnessTransport) InstallSnapshot(
	id raft.ServerID, target raft.ServerAddress, args *raft.InstallSnapshotRequest, resp *raft.InstallSnapshotResponse,
	data io.Reader,
) error {
	if !wire.IsWitnessAddress(string(target)) {
		return t.pacedTransport.InstallSnapshot(id, target, args, resp, data)
	}
	resp.Term, resp.Success = args.Term, true
	return nil
}

// AppendEntriesPipeline implements [raft.Transport]. The witness does not support pipelining.
func (t *witnessTransport) AppendEntriesPipeline(id raft.ServerID, target raft.ServerAddress) (raft.AppendPipeline, error) {
	if !wire.IsWitnessAddress(string(target)) {
		return t.pacedTransport.AppendEntriesPipeline(id, target)
	}
	return nil, raft.ErrPipelineReplicationNotSupported
}

// TimeoutNow implements [raft.Transport]. Leadership cannot be transferred to the witness.
func (t *witnessTransport) TimeoutNow(
	id raft.ServerID, target raft.ServerAddress, args *raft.TimeoutNowRequest, resp *raft.TimeoutNowResponse,
) error {
	if !wire.IsWitnessAddress(string(target)) {
		return t.pacedTransport.TimeoutNow(id, target, args, resp)
	}
	return errors.New("a bucket cannot become leader")
}
