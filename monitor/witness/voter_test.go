package witness

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

// fixture is monitor a's voter, with an object store and a peer b that respond immediately.
type fixture struct {
	*Voter
	now    time.Time
	raft   Raft
	object Object
	other  Progress // b's response
	nonces int
	// isNodeless omits the node's heartbeat with which each run begins.
	isNodeless bool
	// before, if set, is called before each step. Returning an error fails the step.
	before func(Action) error
}

// newFixture returns a leader whose store has passed the conformance test, and whose object lists both monitors.
func newFixture(t *testing.T) *fixture {
	f := &fixture{Voter: NewVoter("a"), now: time.Unix(1000, 0), other: Progress{2, 5}}
	f.raft = Raft{Term: 2, Role: Leader, LastIndex: 9, CommitIndex: 5, Monitors: ids}
	require.True(t, f.Acknowledge(f.now, 2, 5, f.raft))
	require.Equal(t, "read", f.run(), "no release starts before the store passes the test")
	f.SetConformance("", nil)
	require.Equal(t, "query read write, query read query write", f.run(), "the first write creates an empty object")
	require.Equal(t, Object{InSync: ids, Index: 5, Nonce: "2"}, f.object)
	require.True(t, f.Heartbeat(f.now, f.raft))
	return f
}

func (f *fixture) nonce() string {
	f.nonces++
	return fmt.Sprint(f.nonces)
}

// run executes all operations that are due, and returns their steps.
func (f *fixture) run() string {
	if !f.isNodeless {
		f.HandleNodeHeartbeat(f.now, f.raft)
	}

	names := map[Action]string{Reject: "reject", WriteLog: "log", Read: "read", QueryPeer: "query", Write: "write"}
	var all []string
	for step := f.Next(f.now, f.raft, f.nonce); step.Action != Done && len(all) < 10; step = f.Next(f.now, f.raft, f.nonce) {
		var steps []string
		for ; step.Action != Done; step = f.execute(step) {
			steps = append(steps, names[step.Action])
		}
		all = append(all, strings.Join(steps, " "))
	}
	return strings.Join(all, ", ")
}

// execute executes step and returns the next one. An object's nonce serves as its ETag.
func (f *fixture) execute(step Step) Step {
	if f.before != nil && step.Action != Reject {
		if err := f.before(step.Action); err != nil {
			return f.HandleError(f.now, err)
		}
	}
	switch step.Action {
	case WriteLog:
		return f.HandleLogWrite(f.now)
	case Read:
		return f.HandleRead(f.now, f.object, f.object.Nonce, f.raft)
	case QueryPeer:
		return f.HandlePeerResponses(f.now, map[string]Progress{"b": f.other}, f.raft, f.nonce)
	case Write:
		written := step.ETag == f.object.Nonce
		if written {
			f.object = step.Object
		}
		return f.HandleWrite(f.now, written)
	case Done, Reject:
	}
	return Step{}
}

// after advances the clock by d and calls run.
func (f *fixture) after(d time.Duration) string {
	f.now = f.now.Add(d)
	return f.run()
}

// beforeAction arranges for fn to be called before each step with the given action.
func (f *fixture) beforeAction(action Action, fn func() error) {
	f.before = func(a Action) error {
		if a != action {
			return nil
		}
		return fn()
	}
}

func fail() error { return errors.New("no response") }

func (f *fixture) checkCanRunWithoutPeer() error {
	return f.Status(f.raft).CheckCanRunWithoutPeer("a", "a")
}

// campaign makes the monitor a candidate that requests the witness's vote.
func (f *fixture) campaign() {
	f.raft.Term, f.raft.Role = f.raft.Term+1, Candidate
	f.RequestVote(f.now, f.raft.Term)
}

func (f *fixture) vote() [2]bool {
	granted, decided := f.Vote(f.now, f.raft.Term)
	return [2]bool{granted, decided}
}

func (f *fixture) preVote() [2]bool {
	granted, decided := f.PreVote(f.now, f.raft)
	return [2]bool{granted, decided}
}

var yes, no, undecided = [2]bool{true, true}, [2]bool{false, true}, [2]bool{}

func TestAcquire_StartsWhenPeerIsUnresponsive(t *testing.T) {
	f := newFixture(t)
	f.raft.SinceContact = PeerTimeout - 1
	require.Empty(t, f.run())
	f.raft.SinceContact = PeerTimeout
	require.Equal(t, "log read write", f.run())
	require.Equal(t, Object{InSync: []string{"a"}, Index: 5, Nonce: "3"}, f.object)
	require.True(t, f.Acknowledge(f.now, 2, 6, f.raft))
	require.False(t, f.Acknowledge(f.now, 3, 6, f.raft), "a hold lasts one term")

	f.beforeAction(Read, fail)
	require.Equal(t, "read", f.after(time.Hour))
	require.True(t, f.Heartbeat(f.now, f.raft), "the holder does not need the object store")
	require.NoError(t, f.checkCanRunWithoutPeer())
}

func TestAcquire_StartsForPendingEntry(t *testing.T) {
	f := newFixture(t)
	require.False(t, f.Acknowledge(f.now, 2, 6, f.raft))
	require.Empty(t, f.after(PeerTimeout-1))
	require.False(t, f.Acknowledge(f.now, 2, 6, f.raft))
	f.other = Progress{}
	require.Equal(t, "log read write, query reject", f.after(1))
	require.True(t, f.Acknowledge(f.now, 2, 6, f.raft))

	f = newFixture(t)
	require.False(t, f.Acknowledge(f.now, 2, 6, f.raft))
	f.raft.CommitIndex = 6
	require.Empty(t, f.after(PeerTimeout), "the other monitor has stored it")
}

func TestAcquire_WaitsForLaterNodeHeartbeat(t *testing.T) {
	f := newFixture(t)
	f.isNodeless = true
	require.False(t, f.HandleNodeHeartbeat(f.now, f.raft))

	f.raft.SinceContact = PeerTimeout
	require.Empty(t, f.run(), "that heartbeat may have preceded the fault")

	require.True(t, f.HandleNodeHeartbeat(f.now, f.raft))
	require.Equal(t, "log read write", f.run())
}

// The leader steps down and campaigns while it waits, which must not restart the timeout.
func TestAcquire_ProceedsWithoutNodeAfterTimeout(t *testing.T) {
	f := newFixture(t)
	f.isNodeless = true
	f.raft.SinceContact = PeerTimeout
	require.Empty(t, f.run())
	f.raft.Role = Follower
	require.Empty(t, f.after(acquireGracePeriod))

	f.now = f.now.Add(NodeTimeout - acquireGracePeriod - 1)
	f.raft.Role = Candidate
	f.RequestPreVote(f.now)
	require.Equal(t, "read", f.run())
	require.Equal(t, undecided, f.preVote())

	require.Empty(t, f.after(1))
	require.Equal(t, yes, f.preVote())
	f.campaign()
	require.Equal(t, "log read write", f.run())
}

func TestAcquire_WaitsAgainAfterRegainingQuorum(t *testing.T) {
	for name, role := range map[string]Role{"leader": Leader, "follower": Follower} {
		t.Run(name, func(t *testing.T) {
			f := newFixture(t)
			f.isNodeless = true
			f.raft.Role = Candidate
			require.True(t, f.HandleNodeHeartbeat(f.now, f.raft))

			f.raft.Role = role
			f.raft.HasLeader = true
			require.False(t, f.HandleNodeHeartbeat(f.now, f.raft))

			f.raft.HasLeader = false
			f.campaign()
			require.Empty(t, f.run())
		})
	}
}

func TestAcquire_IsRejected(t *testing.T) {
	for name, change := range map[string]func(*fixture){
		"the object lacks this monitor": func(f *fixture) { f.object.InSync = []string{"b"} },
		"there is no object":            func(f *fixture) { f.object = Object{} },
		"the log is stale":              func(f *fixture) { f.raft.LastIndex = 4 },
		"the term is over":              func(f *fixture) { f.raft.Term++ },
		"another monitor has won":       func(f *fixture) { f.raft.Role = Follower },
	} {
		f := newFixture(t)
		f.campaign()
		f.beforeAction(Read, func() error { change(f); return nil })
		require.Equal(t, "log read reject", f.run(), name)
		require.Equal(t, no, f.vote(), name)
	}
}

func TestAcquire_RequiresLogWrite(t *testing.T) {
	f := newFixture(t)
	f.campaign()
	f.beforeAction(WriteLog, fail)
	require.Equal(t, "log", f.run())
	require.Empty(t, f.after(retryDelay-1))
	require.Equal(t, "log", f.after(1))
	require.Equal(t, undecided, f.vote())
	require.Empty(t, f.after(Timeout-retryDelay))
	require.Equal(t, no, f.vote())
}

func TestAcquire_HoldsOnlyAfterResponse(t *testing.T) {
	f := newFixture(t)
	f.campaign()
	f.beforeAction(Write, func() error { f.object.Nonce += "x"; return nil })
	require.Equal(t, "log read write", f.run())
	require.Equal(t, undecided, f.vote())
	f.beforeAction(Write, func() error { f.object = Object{InSync: []string{"a"}, Nonce: "lost"}; return fail() })
	require.Equal(t, "log read write", f.after(retryDelay))
	require.Equal(t, undecided, f.vote())
	f.before = nil
	require.Equal(t, "log read write", f.after(retryDelay), "it writes even though the object already matches")
	require.Equal(t, yes, f.vote())
}

func TestAcquire_AbortsIfPeerVotes(t *testing.T) {
	f := newFixture(t)
	f.campaign()
	f.beforeAction(Read, func() error { f.raft.Role = Leader; return nil })
	require.Equal(t, "log read", f.run())
	require.Equal(t, ids, f.object.InSync)
}

func TestPreVote_OnlyReads(t *testing.T) {
	f := newFixture(t)
	f.raft.Role = Candidate
	f.RequestPreVote(f.now)
	f.beforeAction(Read, fail)
	require.Equal(t, "read", f.after(retryDelay))
	require.Equal(t, undecided, f.preVote())
	f.before = nil
	require.Equal(t, "read", f.after(retryDelay))
	require.Equal(t, yes, f.preVote())
	f.raft.Role = Follower
	require.Equal(t, no, f.preVote(), "a leader has made contact in the meantime")

	f.raft.Role, f.object.InSync = Candidate, []string{"b"}
	f.RequestPreVote(f.now)
	require.Equal(t, "read", f.after(retryDelay))
	require.Equal(t, no, f.preVote())
	f.RequestPreVote(f.now)
	f.now = f.now.Add(PreVoteTimeout)
	require.Equal(t, no, f.preVote())
}

func TestLeader_StepsDownWithoutVote(t *testing.T) {
	f := newFixture(t)
	f.raft.SinceContact = PeerTimeout
	require.True(t, f.Heartbeat(f.now.Add(acquireGracePeriod-1), f.raft))
	require.False(t, f.Heartbeat(f.now.Add(acquireGracePeriod), f.raft))
	f.object.InSync = []string{"b"}
	require.Equal(t, "log read reject", f.run())
	require.False(t, f.Heartbeat(f.now, f.raft))
	require.Empty(t, f.after(rejectionDelay-1))
}

func TestRelease_WaitsForPeerToCatchUp(t *testing.T) {
	f := newFixture(t)
	f.raft.SinceContact = PeerTimeout
	f.run()
	require.True(t, f.Acknowledge(f.now, 2, 7, f.raft))
	require.True(t, f.Acknowledge(f.now, 1, 5, f.raft), "a message of an earlier term changes nothing")
	f.raft.SinceContact = 0
	for _, f.other = range []Progress{{}, {2, 6}, {1, 7}, {3, 7}} {
		require.Equal(t, "query reject", f.after(retryDelay))
	}
	f.other = Progress{2, 7}
	f.beforeAction(Read, func() error {
		require.False(t, f.Acknowledge(f.now, 2, 8, f.raft), "a new entry waits for a nearly caught-up peer")
		require.True(t, f.Acknowledge(f.now.Add(PeerTimeout), 2, 8, f.raft))
		return nil
	})
	require.Equal(t, "query read query reject", f.after(retryDelay))
	require.True(t, f.Status(f.raft).Acquired)
	f.raft.CommitIndex = 8

	f.other = Progress{2, 8}
	f.beforeAction(Write, fail)
	require.Equal(t, "query read query write", f.after(retryDelay))
	require.False(t, f.Acknowledge(f.now, 2, 9, f.raft), "the write may still arrive")
	f.before, f.raft.CommitIndex = nil, 9
	require.Equal(t, "query read query write", f.after(recoveryDelay))
	require.Equal(t, Object{InSync: ids, Index: 8, Nonce: "6"}, f.object)
}

func TestRelease_FencesInFlightWrite(t *testing.T) {
	f := newFixture(t)
	f.raft.SinceContact = PeerTimeout
	f.beforeAction(Write, fail)
	require.Equal(t, "log read write", f.run())
	f.before, f.raft.SinceContact = nil, 0
	require.Equal(t, "query read query write", f.run())
}

func TestIdleLeader_ReadsAndRaisesEntry(t *testing.T) {
	f := newFixture(t)
	f.raft.CommitIndex, f.other.Index = 6, 6
	require.True(t, f.Acknowledge(f.now, 2, 6, f.raft))
	require.Empty(t, f.after(ReadInterval-1))
	require.Equal(t, "query read query write", f.after(1))
	require.EqualValues(t, 6, f.object.Index)
	require.Equal(t, f.now.Add(ReadInterval), f.NextRead())
	require.Equal(t, "read", f.after(ReadInterval))

	f.ComparePeerStatus(protocol.WitnessStatus{ReadDone: true, InSync: ids})
	f.ComparePeerStatus(protocol.WitnessStatus{ReadDone: true, ReadError: "no response"})
	require.Empty(t, f.after(retryDelay))
	f.ComparePeerStatus(protocol.WitnessStatus{ReadDone: true, InSync: []string{"b"}})
	require.Equal(t, "read", f.run())
}

func TestHolder_RepairsStaleObject(t *testing.T) {
	f := newFixture(t)
	older := f.object
	f.raft.SinceContact = PeerTimeout
	f.run()
	f.object = older
	require.Equal(t, "read, log read write", f.after(ReadInterval))
	require.Equal(t, []string{"a"}, f.object.InSync)
}

func TestVoter_DeniesVoteOnNonconformingStore(t *testing.T) {
	f := newFixture(t)
	f.SetConformance("", fail())
	require.EqualError(t, f.checkCanRunWithoutPeer(), "bucket test did not pass on monitor a (no response)")
	f.SetConformance("it lies", nil)
	f.SetConformance("", fail())
	require.EqualError(t, f.checkCanRunWithoutPeer(), "bucket test did not pass on monitor a (it lies)")
	f.campaign()
	require.Equal(t, "reject", f.run())
	require.Equal(t, no, f.preVote())

	f.Voter = NewVoter("a")
	f.campaign()
	require.Equal(t, "log read write", f.run(), "an acquire does not wait for the first test")
}

// A store with a race passes some tests by chance.
func TestVoter_TrustsFailedStoreOnlyAfterManyPasses(t *testing.T) {
	f := newFixture(t)
	for range 2 {
		f.SetConformance("it lies", nil)
		for range passesAfterViolation - 1 {
			f.SetConformance("", nil)
			require.True(t, f.Status(f.raft).Unsafe)
			require.ErrorContains(t, f.checkCanRunWithoutPeer(), "it lies")
		}
	}

	f.SetConformance("", nil)
	require.False(t, f.Status(f.raft).Unsafe)
	require.Empty(t, f.Status(f.raft).ConformanceError)
}

func TestCheckCanRunWithoutPeer_ReportsReason(t *testing.T) {
	require.EqualError(t, protocol.WitnessStatus{}.CheckCanRunWithoutPeer("a", "a"), "monitor a has not read the bucket yet")
	f := newFixture(t)
	require.NoError(t, f.checkCanRunWithoutPeer())
	f.raft.Role = Follower
	f.beforeAction(Read, fail)
	f.after(ReadInterval)
	require.EqualError(t, f.checkCanRunWithoutPeer(), "monitor a cannot reach the bucket (no response)")
	f.beforeAction(Read, func() error { f.now = f.now.Add(Timeout / 2); return nil })
	f.after(recoveryDelay)
	require.NoError(t, f.checkCanRunWithoutPeer())
	f.beforeAction(Read, func() error { f.now = f.now.Add(Timeout/2 + 1); return nil })
	f.after(ReadInterval)
	require.ErrorContains(t, f.checkCanRunWithoutPeer(), "a read took 1s, but two requests must complete within 2s")
	f.before, f.object.InSync = nil, []string{"b"}
	f.after(recoveryDelay)
	require.EqualError(t, f.checkCanRunWithoutPeer(), "the bucket does not list monitor a as in sync, so it may be missing changes")
}

func TestRelease_SoleMonitorRequiresHold(t *testing.T) {
	f := newFixture(t)
	f.raft.Monitors, f.object.InSync = []string{"a"}, []string{"b"}
	require.Equal(t, "read, query reject", f.after(ReadInterval), "its removal of b may be uncommitted")

	f = newFixture(t)
	f.raft.Monitors, f.raft.SinceContact = []string{"a"}, PeerTimeout
	require.Equal(t, "log read write", f.run())
	f.object = Object{Nonce: "empty"}
	f.beforeAction(Write, fail)
	require.Equal(t, "read, query read query write", f.after(ReadInterval))
	require.True(t, f.Status(f.raft).Acquired, "it could never reacquire")
}

func TestRelease_NeverLowersEntry(t *testing.T) {
	original := Object{InSync: []string{"b"}, Index: 10, Nonce: "original"}
	for _, monitors := range [][]string{ids, {"a"}} {
		f := newFixture(t)
		f.raft.Monitors, f.object = monitors, original
		require.Equal(t, "read", f.after(ReadInterval))
		require.Empty(t, f.after(retryDelay))
	}

	// The object changes after the release has started.
	f := newFixture(t)
	f.raft.CommitIndex, f.other.Index = 6, 6
	require.True(t, f.Acknowledge(f.now, 2, 6, f.raft))
	f.beforeAction(Read, func() error { f.object.Index = 10; return nil })
	require.Equal(t, "query read reject", f.after(ReadInterval))
	require.Regexp(t, "a clone of this cluster.*restored.*understudy monitor remove.*understudy monitor add", f.checkCanRunWithoutPeer().Error())

	f.raft.LastIndex, f.raft.CommitIndex, f.other.Index = 11, 11, 11
	require.True(t, f.Acknowledge(f.now, 2, 11, f.raft))
	require.Equal(t, "query read query write", f.after(retryDelay), "the log has passed the entry")
	require.NoError(t, f.checkCanRunWithoutPeer())
}
