package witness

import (
	"fmt"
	"hash/maphash"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/testsize"
)

// This file model-checks [Rules] against a model of Raft and of the object store.
//
// The model has two monitors, which may restart at any time or abandon any step. A write in flight may take effect at
// any later time, and its response may be lost. The object may be deleted. Raft is reduced to elections and whole-log
// replication. Nonces have no value in the model: once an object with a nonce is replaced, its ETag never matches
// again. Without a nonce, an ETag matches whenever the content is equal.

// envBounds overrides the bounds for a longer search, for example "3 3 1 1".
const envBounds = "UNDERSTUDY_VOTE_BOUNDS"

// bounds limits the number of terms, log entries, abandoned writes and deletions.
type bounds struct{ terms, entries, lateWrites, deletions uint8 }

const maxEntries, maxLateWrites = 6, 3

// originalEntry is beyond every log in the model. It marks an object written by the original cluster that the two
// monitors were cloned from.
const originalEntry = maxEntries + 1

// modelLog holds the term of each entry, padded with zeros.
type modelLog [maxEntries]uint8

func (l modelLog) length() uint8 { return uint8(slices.Index(append(l[:], 0), 0)) }

func (l modelLog) lastTerm() uint8 { return l[l.length()-1] }

func (l modelLog) upTo(n uint8) (prefix modelLog) {
	copy(prefix[:], l[:n])
	return prefix
}

func (l modelLog) hasPrefix(prefix modelLog) bool { return l.upTo(prefix.length()) == prefix }

// version is the content of the witness object, and doubles as its ETag. The zero value means that the object does not
// exist.
type version struct {
	exists, hasNonce, superseded bool
	inSync                       [2]bool
	entry                        uint8
}

// modelWrite is a conditional write in flight.
type modelWrite struct{ content, condition version }

type modelMonitor struct {
	term, commit uint8
	role         Role
	log          modelLog
	rules        Rules

	action      Action  // the current step
	read        version // the object as read by the current operation
	hasResponse bool    // the peer has responded to QueryPeer, or the store has executed Write
	response    Progress
	write       modelWrite
}

type modelState struct {
	monitors   [2]modelMonitor
	object     version
	lateWrites [maxLateWrites]modelWrite // abandoned writes still in flight; zero values are free slots
	deletions  uint8
	committed  modelLog
	violation  string
}

var ids = []string{"a", "b"}

// initialState returns a state with a leader, and an object that lists both monitors.
func initialState() (state modelState) {
	for i := range state.monitors {
		state.monitors[i] = modelMonitor{term: 1, commit: 1, log: modelLog{1}, rules: NewRules(ids[i])}
	}
	state.monitors[0].role = Leader
	state.object, state.committed = version{exists: true, hasNonce: true, inSync: [2]bool{true, true}, entry: 1}, modelLog{1}
	return state
}

func (m *modelMonitor) raft() Raft {
	return Raft{Term: uint64(m.term), Role: m.role, LastIndex: uint64(m.log.length()), Monitors: ids}
}

func (m *modelMonitor) becomeFollower(term uint8) { m.term, m.role = term, Follower }

// appendAsLeader makes m the leader, if it is not already, and appends an entry.
func (m *modelMonitor) appendAsLeader(b bounds) bool {
	if m.log.length() == b.entries {
		return false
	}
	m.role, m.log[m.log.length()] = Leader, m.term
	return true
}

// begin makes step the current step.
func (m *modelMonitor) begin(step Step) bool {
	m.action, m.hasResponse, m.response, m.write = step.Action, false, Progress{}, modelWrite{}
	if step.Action == Write {
		o := step.Object
		m.write.content = version{exists: true, hasNonce: o.Nonce != "", entry: uint8(o.Index)}
		m.write.content.inSync = [2]bool{slices.Contains(o.InSync, ids[0]), slices.Contains(o.InSync, ids[1])}
		if step.ETag != "" {
			m.write.condition = m.read
		}
		m.read = version{}
	}
	if step.Action == Done || step.Action == Reject {
		m.action, m.read, m.rules.current = Done, version{}, operation{}
	}
	return true
}

// abandon abandons m's operation. Its write may still take effect.
func (s *modelState) abandon(m *modelMonitor, b bounds) bool {
	if m.action == Write && !m.hasResponse && !m.write.condition.superseded && !slices.Contains(s.lateWrites[:], m.write) {
		free := slices.Index(s.lateWrites[:b.lateWrites], modelWrite{})
		if free < 0 {
			return false
		}
		s.lateWrites[free] = m.write
	}
	return m.begin(Step{})
}

// replace replaces the object with next.
func (s *modelState) replace(next version) {
	if s.object.entry == originalEntry {
		s.violation = "the original's object is overwritten"
	}
	if old, superseded := s.object, (version{exists: true, superseded: true}); old.hasNonce {
		for i := range s.monitors {
			for _, etag := range []*version{&s.monitors[i].read, &s.monitors[i].write.condition} {
				if *etag == old {
					*etag = superseded
				}
			}
		}
		for i := range s.lateWrites {
			if s.lateWrites[i].condition == old {
				s.lateWrites[i] = modelWrite{}
			}
		}
	}
	s.object = next
}

// commit commits a leader's log up to entry.
func (s *modelState) commit(m *modelMonitor, entry uint8) bool {
	m.commit = max(m.commit, entry)
	switch prefix := m.log.upTo(entry); {
	case prefix.hasPrefix(s.committed):
		s.committed = prefix
	case !s.committed.hasPrefix(prefix):
		s.violation = "a committed entry is replaced"
	}
	return true
}

// acknowledge requests the witness's acknowledgement of a leader's log up to entry.
func (s *modelState) acknowledge(m *modelMonitor, entry uint8) bool {
	return m.role == Leader && entry > 0 && m.log[entry-1] == m.term &&
		m.rules.Acknowledge(uint64(m.term), uint64(entry), uint64(m.commit)) && s.commit(m, entry)
}

// proceed advances m's operation by one step.
func (s *modelState) proceed(m, other *modelMonitor) bool {
	switch {
	case m.action == Read:
		o, etag := Object{Index: uint64(s.object.entry)}, map[bool]string{true: "etag"}[s.object.exists]
		for i, id := range ids {
			if s.object.inSync[i] {
				o.InSync = append(o.InSync, id)
			}
		}
		m.read = s.object
		return m.begin(m.rules.HandleRead(o, etag, m.raft()))
	case m.action == QueryPeer && !m.hasResponse:
		m.hasResponse, m.response = true, Progress{uint64(other.term), uint64(other.commit)}
		return true
	case m.action == QueryPeer:
		return m.begin(m.rules.HandlePeerResponses(map[string]Progress{other.rules.self: m.response}, m.raft()))
	case m.action == Write && m.hasResponse:
		m.rules.HandleWrite()
		return m.begin(Step{})
	case m.action == Write && m.write.condition == s.object:
		s.replace(m.write.content)
		m.hasResponse, m.write = true, modelWrite{}
		return true
	}
	return false
}

// event is a state transition at monitor m. apply reports whether it is enabled.
type event struct {
	name  string
	apply func(state *modelState, m, other *modelMonitor) bool
}

func raftEvents(b bounds) []event {
	return []event{
		{"campaigns", func(_ *modelState, m, _ *modelMonitor) bool {
			m.term, m.role = m.term+1, Candidate
			return m.term <= b.terms
		}},
		{"gets the other's vote", func(_ *modelState, m, other *modelMonitor) bool {
			ownTerm, otherTerm := m.log.lastTerm(), other.log.lastTerm()
			isGranted := other.term < m.term && (ownTerm > otherTerm || (ownTerm == otherTerm && m.log.length() >= other.log.length()))
			other.becomeFollower(m.term)
			return m.role == Candidate && isGranted && m.appendAsLeader(b)
		}},
		{"gets the witness's vote", func(_ *modelState, m, _ *modelMonitor) bool {
			return m.role == Candidate && m.rules.IsHeld(uint64(m.term)) && m.appendAsLeader(b)
		}},
		{"learns of a higher term", func(_ *modelState, m, other *modelMonitor) bool {
			isHigher := other.term > m.term
			m.becomeFollower(other.term)
			return isHigher
		}},
		{"appends", func(_ *modelState, m, _ *modelMonitor) bool { return m.role == Leader && m.appendAsLeader(b) }},
		{"replicates", func(_ *modelState, m, other *modelMonitor) bool {
			isAccepted := m.role == Leader && other.term <= m.term
			other.becomeFollower(m.term)
			other.log, other.commit = m.log, max(other.commit, m.commit)
			return isAccepted
		}},
		{"commits with the other", func(state *modelState, m, other *modelMonitor) bool {
			return m.role == Leader && other.log.lastTerm() == m.term && state.commit(m, other.log.length())
		}},
		{"sends its log to the witness", func(state *modelState, m, _ *modelMonitor) bool { return state.acknowledge(m, m.log.length()) }},
		{"sends what is committed to the witness", func(state *modelState, m, _ *modelMonitor) bool { return state.acknowledge(m, m.commit) }},
	}
}

func witnessEvents(b bounds) []event {
	all := []event{
		{"starts an acquire", func(_ *modelState, m, _ *modelMonitor) bool {
			if m.action != Done || m.role == Follower || m.rules.IsHeld(uint64(m.term)) {
				return false
			}
			m.rules.Acquire(uint64(m.term), "nonce")
			return m.begin(m.rules.HandleLogWrite())
		}},
		{"starts a release", func(_ *modelState, m, _ *modelMonitor) bool {
			return m.action == Done && m.role == Leader && m.begin(m.rules.Release("nonce"))
		}},
		{"proceeds", (*modelState).proceed},
		{"gives up", func(state *modelState, m, _ *modelMonitor) bool { return state.abandon(m, b) }},
		{"restarts", func(state *modelState, m, _ *modelMonitor) bool {
			m.role, m.commit, m.rules = Follower, 0, NewRules(m.rules.self)
			return state.abandon(m, b)
		}},
		{"sees the object deleted", func(state *modelState, _, _ *modelMonitor) bool {
			state.replace(version{})
			state.deletions++
			return state.deletions <= b.deletions
		}},
	}
	for i := range b.lateWrites {
		all = append(all, event{"sees a late write arrive", func(state *modelState, _, _ *modelMonitor) bool {
			write := state.lateWrites[i]
			state.lateWrites[i] = modelWrite{}
			if write.content.exists && write.condition == state.object {
				state.replace(write.content)
			}
			return true
		}})
	}
	return all
}

// check returns the violated invariant, or "".
func (s *modelState) check() string {
	for i, m := range s.monitors {
		if s.object.inSync[i] && s.object.entry != originalEntry && !m.log.hasPrefix(s.committed) {
			return "the object lists " + ids[i] + ", which lacks a committed entry"
		}
	}
	if a, b := s.monitors[0], s.monitors[1]; a.role == Leader && b.role == Leader && a.term == b.term {
		return "a term has two leaders"
	}
	return s.violation
}

// explore visits every state within the bounds, breadth first, and returns the number of states. On a violation it
// fails with the shortest trace.
func explore(t *testing.T, b bounds, visit func(*modelState), extra ...event) int {
	type origin struct {
		parent         int32
		monitor, event uint8
	}
	events, seed := slices.Concat(raftEvents(b), witnessEvents(b), extra), maphash.MakeSeed()
	seen, origins := map[uint64]struct{}{}, []origin{{}}
	next := new(modelState)
	for level, parent := []modelState{initialState()}, int32(0); len(level) > 0; {
		var nextLevel []modelState
		for i := range level {
			visit(&level[i])
			for n := range 2 * len(events) {
				monitorIndex, eventIndex := n%2, n/2
				*next = level[i]
				if !events[eventIndex].apply(next, &next.monitors[monitorIndex], &next.monitors[1-monitorIndex]) || *next == level[i] {
					continue
				}
				hash := maphash.Comparable(seed, *next)
				if _, ok := seen[hash]; ok {
					continue
				}
				seen[hash], nextLevel = struct{}{}, append(nextLevel, *next)
				origins = append(origins, origin{parent, uint8(monitorIndex), uint8(eventIndex)})
				if reason := next.check(); reason != "" {
					var trace []string
					for at := int32(len(origins) - 1); at != 0; at = origins[at].parent {
						trace = slices.Insert(trace, 0, ids[origins[at].monitor]+" "+events[origins[at].event].name)
					}
					require.FailNow(t, reason, strings.Join(trace, "\n"))
				}
			}
			parent++
		}
		level = nextLevel
	}
	return len(origins)
}

func TestExploration_NeverLosesCommittedEntry(t *testing.T) {
	b := testsize.Choose(t, bounds{2, 2, 1, 0}, bounds{2, 3, 1, 1})
	if text := os.Getenv(envBounds); text != "" {
		_, err := fmt.Sscan(text, &b.terms, &b.entries, &b.lateWrites, &b.deletions)
		require.NoError(t, err)
		require.True(t, b.entries <= maxEntries && b.lateWrites <= maxLateWrites, "these bounds exceed the model's capacity")
	}
	var committedAlone, wasReleased bool
	n := explore(t, b, func(state *modelState) {
		committedAlone = committedAlone || !state.monitors[0].log.hasPrefix(state.committed)
		wasReleased = wasReleased || (state.object.entry > 1 && state.object.inSync == [2]bool{true, true})
	})
	require.True(t, committedAlone && wasReleased, "the rules must allow progress")
	t.Logf("%+v: %d states", b, n)
}

// The monitors are clones. The original cluster, whose log is longer, may write the object at any time.
func TestClone_NeverOverwritesOriginal(t *testing.T) {
	originalAcquires := event{"sees the original acquire", func(state *modelState, m, _ *modelMonitor) bool {
		if state.object.entry == originalEntry {
			return false
		}
		inSync := [2]bool{m.rules.self == ids[0], m.rules.self == ids[1]}
		state.replace(version{exists: true, hasNonce: true, inSync: inSync, entry: originalEntry})
		return true
	}}
	var wasAcquired bool
	b := testsize.Choose(t, bounds{1, 2, 1, 0}, bounds{2, 2, 1, 0})
	n := explore(t, b, func(state *modelState) { wasAcquired = wasAcquired || state.object.entry == originalEntry }, originalAcquires)
	require.True(t, wasAcquired)
	t.Logf("%+v: %d states", b, n)
}
