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
type bounds struct{ terms, entries, late, deletions uint8 }

const maxEntries, maxLate = 6, 3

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

func (l modelLog) has(prefix modelLog) bool { return l.upTo(prefix.length()) == prefix }

// version is the content of the witness object, and doubles as its ETag. The zero value means that the object does not
// exist.
type version struct {
	exists, hasNonce, isGone bool
	inSync                   [2]bool
	entry                    uint8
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
	monitors  [2]modelMonitor
	object    version
	late      [maxLate]modelWrite // abandoned writes still in flight; zero values are free slots
	deletions uint8
	committed modelLog
	violation string
}

var ids = []string{"a", "b"}

// initialState returns a state with a leader, and an object that lists both monitors.
func initialState() (w modelState) {
	for i := range w.monitors {
		w.monitors[i] = modelMonitor{term: 1, commit: 1, log: modelLog{1}, rules: NewRules(ids[i])}
	}
	w.monitors[0].role = Leader
	w.object, w.committed = version{exists: true, hasNonce: true, inSync: [2]bool{true, true}, entry: 1}, modelLog{1}
	return w
}

func (m *modelMonitor) raft() Raft {
	return Raft{Term: uint64(m.term), Role: m.role, LastEntry: uint64(m.log.length()), Monitors: ids}
}

func (m *modelMonitor) follow(term uint8) { m.term, m.role = term, Follower }

// lead makes m the leader, if it is not already, and appends an entry.
func (m *modelMonitor) lead(b bounds) bool {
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
		m.write.content = version{exists: true, hasNonce: o.Nonce != "", entry: uint8(o.Entry)}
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

// giveUp abandons m's operation. Its write may still take effect.
func (s *modelState) giveUp(m *modelMonitor, b bounds) bool {
	if m.action == Write && !m.hasResponse && !m.write.condition.isGone && !slices.Contains(s.late[:], m.write) {
		free := slices.Index(s.late[:b.late], modelWrite{})
		if free < 0 {
			return false
		}
		s.late[free] = m.write
	}
	return m.begin(Step{})
}

// replace replaces the object with next.
func (s *modelState) replace(next version) {
	if s.object.entry == originalEntry {
		s.violation = "the original's object is overwritten"
	}
	if old, gone := s.object, (version{exists: true, isGone: true}); old.hasNonce {
		for i := range s.monitors {
			for _, etag := range []*version{&s.monitors[i].read, &s.monitors[i].write.condition} {
				if *etag == old {
					*etag = gone
				}
			}
		}
		for i := range s.late {
			if s.late[i].condition == old {
				s.late[i] = modelWrite{}
			}
		}
	}
	s.object = next
}

// commit commits a leader's log up to entry.
func (s *modelState) commit(m *modelMonitor, entry uint8) bool {
	m.commit = max(m.commit, entry)
	switch prefix := m.log.upTo(entry); {
	case prefix.has(s.committed):
		s.committed = prefix
	case !s.committed.has(prefix):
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
		o, etag := Object{Entry: uint64(s.object.entry)}, map[bool]string{true: "etag"}[s.object.exists]
		for i, id := range ids {
			if s.object.inSync[i] {
				o.InSync = append(o.InSync, id)
			}
		}
		m.read = s.object
		return m.begin(m.rules.Read(o, etag, m.raft()))
	case m.action == QueryPeer && !m.hasResponse:
		m.hasResponse, m.response = true, Progress{uint64(other.term), uint64(other.commit)}
		return true
	case m.action == QueryPeer:
		return m.begin(m.rules.PeersQueried(map[string]Progress{other.rules.self: m.response}, m.raft()))
	case m.action == Write && m.hasResponse:
		m.rules.Written()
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
	apply func(w *modelState, m, other *modelMonitor) bool
}

func raftEvents(b bounds) []event {
	return []event{
		{"campaigns", func(_ *modelState, m, _ *modelMonitor) bool {
			m.term, m.role = m.term+1, Candidate
			return m.term <= b.terms
		}},
		{"gets the other's vote", func(_ *modelState, m, other *modelMonitor) bool {
			own, its := m.log.lastTerm(), other.log.lastTerm()
			isGranted := other.term < m.term && (own > its || (own == its && m.log.length() >= other.log.length()))
			other.follow(m.term)
			return m.role == Candidate && isGranted && m.lead(b)
		}},
		{"gets the witness's vote", func(_ *modelState, m, _ *modelMonitor) bool {
			return m.role == Candidate && m.rules.Holds(uint64(m.term)) && m.lead(b)
		}},
		{"learns of a higher term", func(_ *modelState, m, other *modelMonitor) bool {
			isHigher := other.term > m.term
			m.follow(other.term)
			return isHigher
		}},
		{"appends", func(_ *modelState, m, _ *modelMonitor) bool { return m.role == Leader && m.lead(b) }},
		{"replicates", func(_ *modelState, m, other *modelMonitor) bool {
			isAccepted := m.role == Leader && other.term <= m.term
			other.follow(m.term)
			other.log, other.commit = m.log, max(other.commit, m.commit)
			return isAccepted
		}},
		{"commits with the other", func(w *modelState, m, other *modelMonitor) bool {
			return m.role == Leader && other.log.lastTerm() == m.term && w.commit(m, other.log.length())
		}},
		{"sends its log to the witness", func(w *modelState, m, _ *modelMonitor) bool { return w.acknowledge(m, m.log.length()) }},
		{"sends what is committed to the witness", func(w *modelState, m, _ *modelMonitor) bool { return w.acknowledge(m, m.commit) }},
	}
}

func witnessEvents(b bounds) []event {
	all := []event{
		{"starts an acquire", func(_ *modelState, m, _ *modelMonitor) bool {
			if m.action != Done || m.role == Follower || m.rules.Holds(uint64(m.term)) {
				return false
			}
			m.rules.Acquire(uint64(m.term), "nonce")
			return m.begin(m.rules.LogWritten())
		}},
		{"starts a release", func(_ *modelState, m, _ *modelMonitor) bool {
			return m.action == Done && m.role == Leader && m.begin(m.rules.Release("nonce"))
		}},
		{"proceeds", (*modelState).proceed},
		{"gives up", func(w *modelState, m, _ *modelMonitor) bool { return w.giveUp(m, b) }},
		{"restarts", func(w *modelState, m, _ *modelMonitor) bool {
			m.role, m.commit, m.rules = Follower, 0, NewRules(m.rules.self)
			return w.giveUp(m, b)
		}},
		{"sees the object deleted", func(w *modelState, _, _ *modelMonitor) bool {
			w.replace(version{})
			w.deletions++
			return w.deletions <= b.deletions
		}},
	}
	for i := range b.late {
		all = append(all, event{"sees a late write arrive", func(w *modelState, _, _ *modelMonitor) bool {
			write := w.late[i]
			w.late[i] = modelWrite{}
			if write.content.exists && write.condition == w.object {
				w.replace(write.content)
			}
			return true
		}})
	}
	return all
}

// check returns the violated invariant, or "".
func (s *modelState) check() string {
	for i, m := range s.monitors {
		if s.object.inSync[i] && s.object.entry != originalEntry && !m.log.has(s.committed) {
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
		parent    int32
		who, what uint8
	}
	events, seed := slices.Concat(raftEvents(b), witnessEvents(b), extra), maphash.MakeSeed()
	seen, origins := map[uint64]struct{}{}, []origin{{}}
	next := new(modelState)
	for level, parent := []modelState{initialState()}, int32(0); len(level) > 0; {
		var deeper []modelState
		for i := range level {
			visit(&level[i])
			for n := range 2 * len(events) {
				who, what := n%2, n/2
				*next = level[i]
				if !events[what].apply(next, &next.monitors[who], &next.monitors[1-who]) || *next == level[i] {
					continue
				}
				hash := maphash.Comparable(seed, *next)
				if _, ok := seen[hash]; ok {
					continue
				}
				seen[hash], deeper = struct{}{}, append(deeper, *next)
				origins = append(origins, origin{parent, uint8(who), uint8(what)})
				if why := next.check(); why != "" {
					var trace []string
					for at := int32(len(origins) - 1); at != 0; at = origins[at].parent {
						trace = slices.Insert(trace, 0, ids[origins[at].who]+" "+events[origins[at].what].name)
					}
					require.FailNow(t, why, strings.Join(trace, "\n"))
				}
			}
			parent++
		}
		level = deeper
	}
	return len(origins)
}

func TestExploration_NeverLosesCommittedEntry(t *testing.T) {
	b := testsize.Choose(bounds{2, 2, 1, 0}, bounds{2, 3, 1, 1})
	if text := os.Getenv(envBounds); text != "" {
		_, err := fmt.Sscan(text, &b.terms, &b.entries, &b.late, &b.deletions)
		require.NoError(t, err)
		require.True(t, b.entries <= maxEntries && b.late <= maxLate, "these bounds exceed the model's capacity")
	}
	var committedAlone, wasReleased bool
	n := explore(t, b, func(w *modelState) {
		committedAlone = committedAlone || !w.monitors[0].log.has(w.committed)
		wasReleased = wasReleased || (w.object.entry > 1 && w.object.inSync == [2]bool{true, true})
	})
	require.True(t, committedAlone && wasReleased, "the rules must allow progress")
	t.Logf("%+v: %d states", b, n)
}

// The monitors are clones. The original cluster, whose log is longer, may write the object at any time.
func TestClone_NeverOverwritesOriginal(t *testing.T) {
	originalAcquires := event{"sees the original acquire", func(w *modelState, m, _ *modelMonitor) bool {
		if w.object.entry == originalEntry {
			return false
		}
		inSync := [2]bool{m.rules.self == ids[0], m.rules.self == ids[1]}
		w.replace(version{exists: true, hasNonce: true, inSync: inSync, entry: originalEntry})
		return true
	}}
	var wasAcquired bool
	b := testsize.Choose(bounds{1, 2, 1, 0}, bounds{2, 2, 1, 0})
	n := explore(t, b, func(w *modelState) { wasAcquired = wasAcquired || w.object.entry == originalEntry }, originalAcquires)
	require.True(t, wasAcquired)
	t.Logf("%+v: %d states", b, n)
}
