package store

import (
	"slices"
	"sort"

	"understudy.example/pkg/protocol"
)

// owner marks the parts of a session that one map may change in place, because no other
// map or view shares them. When a map shares its sessions, it takes a new owner, and so
// copies the parts before it changes them.
type owner struct{ _ byte }

// session stores the answers to the writes of one client process, from its lowest
// unanswered serial on.
type session struct {
	owner  *owner
	birth  protocol.Seq // a position that was committed before the session began
	lowest uint64       // lower serials are refused, and their answers are dropped
	used   int64        // the map's time of its newest record
	count  int
	runs   []*run // by serial; none is empty
}

// run holds the answers for a range of serials. Adding an answer copies only the run to
// which it belongs.
type run struct {
	owner   *owner
	answers []serialAnswer
}

// runLen is the most answers in a run.
const runLen = 16

type serialAnswer struct {
	serial uint64
	answer
}

// owned returns the session, or a copy of it, that o may change.
func (s *session) owned(o *owner) *session {
	if s.owner == o {
		return s
	}
	c := *s
	c.owner = o
	c.runs = append(make([]*run, 0, len(s.runs)+2), s.runs...)
	return &c
}

// own makes run i changeable and returns it. Its answers still share memory with other
// maps, but have no spare capacity, so an insertion copies them. The session must be
// owned.
func (s *session) own(i int) *run {
	r := s.runs[i]
	if r.owner != s.owner {
		r = &run{s.owner, slices.Clip(r.answers)}
		s.runs[i] = r
	}
	return r
}

// get returns the answer for serial, or nil.
func (s *session) get(serial uint64) *serialAnswer {
	if len(s.runs) == 0 {
		return nil
	}
	r := s.runs[s.runOf(serial)]
	if i, ok := r.find(serial); ok {
		return &r.answers[i]
	}
	return nil
}

// runOf returns the index of the run that serial belongs to.
func (s *session) runOf(serial uint64) int {
	if last := len(s.runs) - 1; s.runs[last].answers[0].serial <= serial {
		return last
	}
	i := sort.Search(len(s.runs), func(i int) bool { return s.runs[i].answers[0].serial > serial })
	return max(i-1, 0)
}

func (r *run) find(serial uint64) (int, bool) {
	return slices.BinarySearchFunc(r.answers, serial, func(a serialAnswer, serial uint64) int {
		switch {
		case a.serial < serial:
			return -1
		case a.serial > serial:
			return 1
		}
		return 0
	})
}

// add stores the answer for a new serial. The session must be owned.
func (s *session) add(a serialAnswer) {
	s.count++
	if len(s.runs) == 0 {
		s.runs = append(s.runs, newRun(s.owner, a))
		return
	}
	i := s.runOf(a.serial)
	r := s.own(i)
	at, _ := r.find(a.serial)
	if len(r.answers) < runLen {
		r.answers = slices.Insert(r.answers, at, a)
		return
	}
	if at == runLen {
		s.runs = slices.Insert(s.runs, i+1, newRun(s.owner, a))
		return
	}
	half := newRun(s.owner, r.answers[runLen/2:]...)
	r.answers = slices.Clip(r.answers[:runLen/2])
	s.runs = slices.Insert(s.runs, i+1, half)
	if at > runLen/2 {
		r, at = half, at-runLen/2
	}
	r.answers = slices.Insert(r.answers, at, a)
}

func newRun(o *owner, answers ...serialAnswer) *run {
	return &run{o, append(make([]serialAnswer, 0, 16), answers...)}
}

// drop removes the answers below lowest, and returns what they have taken. The session must be owned.
func (s *session) drop(lowest uint64) (bytes int64) {
	for len(s.runs) > 0 {
		r := s.runs[0]
		n, _ := r.find(lowest)
		if n == 0 {
			break
		}
		dropped := sizeOfAnswers(r.answers[:n])
		bytes += dropped
		s.count -= n
		if n == len(r.answers) {
			s.runs[0] = nil
			s.runs = s.runs[1:]
			continue
		}
		r = s.own(0)
		if r.answers = r.answers[n:]; dropped > 0 {
			r.answers = slices.Clone(r.answers) // else the dropped ones would keep their memory
		}
	}
	return bytes
}

func sizeOfAnswers(answers []serialAnswer) (bytes int64) {
	for i := range answers {
		bytes += answers[i].size()
	}
	return bytes
}

// size returns what the answers take.
func (s *session) size() (bytes int64) {
	for _, r := range s.runs {
		bytes += sizeOfAnswers(r.answers)
	}
	return bytes
}

// countFrom returns how many answers remain if those below lowest are dropped.
func (s *session) countFrom(lowest uint64) int {
	n := s.count
	for _, r := range s.runs {
		if r.answers[len(r.answers)-1].serial >= lowest {
			below, _ := r.find(lowest)
			return n - below
		}
		n -= len(r.answers)
	}
	return n
}
