package store

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/tidwall/btree"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// Limits of the stored answers. At the limits for answers and keys, new ids are refused
// until old answers expire. No answer is dropped early, except with its whole session:
// otherwise a repeated write could be applied twice.
const (
	// KeepFor is how long answers are kept, in the map's time: the answer to a client's
	// key after its record, and a session after its newest record.
	KeepFor = 10 * time.Minute
	// MaxSessions bounds the number of sessions. A new one then takes the place of the
	// one that was used longest ago. So no client can keep others out with many sessions.
	MaxSessions = 10_000
	// MaxSessionAnswers bounds the stored answers of one session.
	MaxSessionAnswers = 20_000
	// MaxKeys bounds the stored answers for clients' own keys, and MaxKeysOfOne those of one client.
	MaxKeys      = 1_000_000
	MaxKeysOfOne = 600_000
)

// sweepEvery is the number of records between two searches for idle sessions.
const sweepEvery = 1024

// droppedAtOnce is the part of all sessions that makes room for new ones, as a divisor.
// Finding the oldest ones takes a walk through all, so it must not happen for each new one.
const droppedAtOnce = 16

// idLimits has the limits above. Tests use lower ones.
type idLimits struct{ sessions, answers, keys, keysOfOne int }

func expired(used, now int64) bool { return now-used > int64(KeepFor) }

// idTable stores which requests were answered, and how, so that each is applied only
// once. Only records change it. So it is the same at every replica at the same
// position.
type idTable struct {
	limits idLimits
	owner  *owner
	// horizon is the highest birth of any dropped session. An unknown session with a
	// birth up to it may be a dropped one, so it is refused. One with a later birth is
	// new.
	horizon  protocol.Seq
	sessions *btree.Map[string, *session] // nil: there has never been one
	keys     keyTable
	bytes    int64 // of the answers
}

func newIDTable() idTable {
	return idTable{limits: idLimits{MaxSessions, MaxSessionAnswers, MaxKeys, MaxKeysOfOne}, owner: new(owner)}
}

// share returns a copy that can be changed independently.
func (t *idTable) share() idTable {
	c := *t
	t.owner, c.owner = new(owner), new(owner)
	if t.sessions != nil {
		c.sessions = t.sessions.Copy()
	}
	c.keys = t.keys.share()
	return c
}

func (t *idTable) session(name kv.SessionID) *session {
	if t.sessions == nil {
		return nil
	}
	s, _ := t.sessions.Get(string(name[:]))
	return s
}

func (t *idTable) put(name kv.SessionID, s *session) {
	if t.sessions == nil {
		t.sessions = btree.NewMap[string, *session](degree)
	}
	t.sessions.Set(string(name[:]), s)
}

func (t *idTable) sessionCount() int {
	if t.sessions == nil {
		return 0
	}
	return t.sessions.Len()
}

// lookup returns the stored answer for an id, if there is one. last is the seq of the
// newest record. An error means that the answer may have been dropped, so the request
// must not be executed.
func (t *idTable) lookup(id kv.ID, last protocol.Seq) (a answer, found bool, err error) {
	if !id.OfSession() {
		if k := t.keys.get(id.Key); k != nil {
			return k.answer, true, nil
		}
		return answer{}, false, nil
	}
	s := t.session(id.Session)
	switch {
	case s == nil && (id.Birth <= t.horizon || id.Birth > last):
		return answer{}, false, sessionExpired(last, "the session of the request is not known: it began at seq %d, and of those that began up to seq %d some have been dropped, after %s without a request or for newer ones (present seq %d)", id.Birth, t.horizon, KeepFor, last)
	case s == nil:
		return answer{}, false, nil
	case id.Serial < s.lowest:
		return answer{}, false, sessionExpired(last, "the answer to request %d of its session is no longer kept, because the sender has confirmed it: the lowest that is kept is %d", id.Serial, s.lowest)
	}
	if e := s.get(id.Serial); e != nil {
		return e.answer, true, nil
	}
	return answer{}, false, nil
}

func sessionExpired(last protocol.Seq, format string, args ...any) error {
	err := problem.Errorf(problem.SessionExpired, format, args...)
	err.Seq = uint64(last)
	return err
}

// room refuses a new request if there is no room for its answer. now is the map's time
// of the record that it would create.
func (t *idTable) room(id kv.ID, now int64) error {
	full := ""
	s := t.session(id.Session)
	switch {
	case !id.OfSession():
		switch oldest := t.keys.oldest(); {
		case oldest == nil || expired(oldest.time, now): // the next record makes room
		case t.keys.len() >= t.limits.keys:
			full = fmt.Sprintf("%d keys of the last %s are kept", t.limits.keys, KeepFor)
		case t.keys.of(id.Client) >= t.limits.keysOfOne:
			full = fmt.Sprintf("%d keys of this client from the last %s are kept, the most for one client", t.limits.keysOfOne, KeepFor)
		}
	case s != nil:
		if s.count >= t.limits.answers && s.countFrom(id.Lowest) >= t.limits.answers {
			full = fmt.Sprintf("%d answers of the session are kept, from request %d on", t.limits.answers, max(s.lowest, id.Lowest))
		}
	}
	if full == "" {
		return nil
	}
	return problem.RetryLater(problem.Overloaded, "the table of request ids is full: %s", full)
}

// errAnswered means that a record has an id that no primary could have accepted.
var errAnswered = errors.New("the id of the record is damaged")

// check returns an error if no primary could have created the record at pos with this
// id.
func (t *idTable) check(id kv.ID, pos protocol.Position) error {
	first, found, err := t.lookup(id, pos.Seq-1)
	switch {
	case err != nil:
		return fmt.Errorf("%w: %w", errAnswered, err)
	case found:
		return fmt.Errorf("%w: it was answered by record %d", errAnswered, first.seq)
	}
	return nil
}

// apply stores an answer. check must have accepted its id.
func (t *idTable) apply(id kv.ID, a answer, now int64) {
	t.bytes += a.size()
	if !id.OfSession() {
		t.keys.add(&keyed{key: strings.Clone(id.Key), client: id.Client, answer: a, time: now})
		return
	}
	old := t.session(id.Session)
	var s *session
	switch {
	case old != nil:
		s = old.owned(t.owner)
	default:
		if t.sessionCount() >= t.limits.sessions {
			t.makeRoom(now)
		}
		s = &session{owner: t.owner, birth: id.Birth}
	}
	if s != old {
		t.put(id.Session, s)
	}
	if id.Lowest > s.lowest {
		s.lowest = id.Lowest
		t.bytes -= s.drop(s.lowest)
	}
	s.used = now
	s.add(serialAnswer{id.Serial, a})
}

// expire drops what is due at the record with seq. now is that record's map time. It
// must be called after the record's own answer was added, because that ends the idle
// time of its session.
func (t *idTable) expire(seq protocol.Seq, now int64) {
	t.bytes -= t.keys.expire(now)
	if seq%sweepEvery == 0 && t.sessionCount() > 0 {
		t.sweep(now)
	}
}

// sweep drops the idle sessions.
func (t *idTable) sweep(now int64) {
	var idle []string
	t.sessions.Scan(func(name string, s *session) bool {
		if expired(s.used, now) {
			idle = append(idle, name)
		}
		return true
	})
	for _, name := range idle {
		t.forget(name)
	}
}

// makeRoom drops the sessions that were used longest ago: the idle ones, and at least one
// in droppedAtOnce. The names decide between equal times, so that all replicas do the same.
func (t *idTable) makeRoom(now int64) {
	type use struct {
		time int64
		name string
	}
	uses := make([]use, 0, t.sessionCount())
	t.sessions.Scan(func(name string, s *session) bool {
		uses = append(uses, use{s.used, name})
		return true
	})
	slices.SortFunc(uses, func(a, b use) int {
		return cmp.Or(cmp.Compare(a.time, b.time), cmp.Compare(a.name, b.name))
	})
	for i, u := range uses {
		if i >= max(1, len(uses)/droppedAtOnce) && !expired(u.time, now) {
			return
		}
		t.forget(u.name)
	}
}

// forget drops a session. It raises horizon, so that later requests of the session are
// refused.
func (t *idTable) forget(name string) {
	s, _ := t.sessions.Delete(name)
	t.bytes -= s.size()
	t.horizon = max(t.horizon, s.birth)
}
