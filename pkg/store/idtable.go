package store

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"sort"
	"strings"
	"time"

	"github.com/cespare/xxhash/v2"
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

// answer is the stored first answer to a transaction.
type answer struct {
	hash     uint64       // of the transaction, to detect another one with the same id
	seq      protocol.Seq // of the record
	revision kv.Revision
	refused  refusal
	outcome  *kv.Outcome // shared and immutable
}

// Bounds of the stored answers, in bytes as [kv.Outcome.Size] counts them. What does not fit is stored without
// the entries, or only as an outcome.
const (
	maxAnswer  = 1 << 20  // of one answer
	MaxAnswers = 64 << 20 // of all answers of a map
)

// wrote is the outcome of nearly all writes, shared to save memory.
var wrote = &kv.Outcome{Succeeded: true}

// newAnswer returns the answer to store for the record that m has applied last.
func newAnswer(e *effect, m *Map, outcome kv.Outcome) answer {
	a := answer{hash: e.hash, seq: m.position.Seq, revision: m.revision, refused: e.refused, outcome: wrote}
	if outcome.Succeeded && outcome.Ops == nil {
		return a
	}
	room := min(maxAnswer, MaxAnswers-m.ids.bytes)
	out := outcome // this one is kept
	if !e.id.OfSession() || int64(out.Size()) > room {
		out = withoutEntries(out)
	}
	if out.Ops != nil && int64(out.Size()) > room {
		out = kv.Outcome{Succeeded: out.Succeeded, Cut: true}
	}
	a.outcome = &out
	return a
}

// size returns what the outcome takes; 0 if it is the shared one.
func (a *answer) size() int64 {
	if a.outcome == wrote {
		return 0
	}
	return int64(a.outcome.Size())
}

func withoutEntries(o kv.Outcome) kv.Outcome {
	o.Ops = slices.Clone(o.Ops)
	for i := range o.Ops {
		r := &o.Ops[i]
		o.Cut = o.Cut || r.Entries != nil
		if r.Entries = nil; r.Txn != nil {
			r.Txn = new(withoutEntries(*r.Txn))
			o.Cut = o.Cut || r.Txn.Cut
		}
	}
	return o
}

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

// newest returns the highest answered serial.
func (s *session) newest() uint64 {
	answers := s.runs[len(s.runs)-1].answers
	return answers[len(answers)-1].serial
}

// keyed is the stored answer for a client's own key. It is immutable.
type keyed struct {
	key    string
	client uint32 // that chose it, as in [kv.ID]
	answer answer
	time   int64  // the map's time
	next   *keyed // another key with the same hash
}

// keyTable stores the answers for clients' own keys. The zero value is empty.
type keyTable struct {
	// byHash finds keys by their hash. A tree of the keys themselves is several times
	// slower, because each comparison loads the text of another key.
	byHash *btree.Map[uint32, *keyed]
	// bySeq has the answers by the seq of their records, which is also the order of
	// their age.
	bySeq *btree.Map[uint64, *keyed]
	// counts has the number of keys of each client that is known.
	counts *btree.Map[uint32, int]
}

// share returns a copy that can be changed independently.
func (t *keyTable) share() keyTable {
	if t.byHash == nil {
		return keyTable{}
	}
	return keyTable{t.byHash.Copy(), t.bySeq.Copy(), t.counts.Copy()}
}

func (t *keyTable) get(key string) *keyed {
	if t.byHash == nil {
		return nil
	}
	k, _ := t.byHash.Get(hashOf(key))
	for k != nil && k.key != key {
		k = k.next
	}
	return k
}

func hashOf(key string) uint32 { return uint32(xxhash.Sum64String(key)) }

func (t *keyTable) len() int {
	if t.bySeq == nil {
		return 0
	}
	return t.bySeq.Len()
}

// add stores an answer. Its key must be new.
func (t *keyTable) add(k *keyed) {
	if t.byHash == nil {
		t.byHash, t.bySeq, t.counts = btree.NewMap[uint32, *keyed](degree), btree.NewMap[uint64, *keyed](degree), btree.NewMap[uint32, int](degree)
	}
	if same, collides := t.byHash.Set(hashOf(k.key), k); collides {
		linked := *k
		linked.next = same
		k = &linked
		t.byHash.Set(hashOf(k.key), k)
	}
	t.bySeq.Set(uint64(k.answer.seq), k)
	t.count(k.client, 1)
}

// of returns how many keys of a client are stored; 0 for one that is not known.
func (t *keyTable) of(client uint32) int {
	if t.counts == nil {
		return 0
	}
	n, _ := t.counts.Get(client)
	return n
}

func (t *keyTable) count(client uint32, more int) {
	switch n := t.of(client) + more; {
	case client == 0:
	case n == 0:
		t.counts.Delete(client)
	default:
		t.counts.Set(client, n)
	}
}

// oldest returns the oldest answer, or nil.
func (t *keyTable) oldest() *keyed {
	if t.bySeq == nil {
		return nil
	}
	_, k, _ := t.bySeq.Min()
	return k
}

// newest returns the newest answer, or nil.
func (t *keyTable) newest() *keyed {
	if t.bySeq == nil {
		return nil
	}
	_, k, _ := t.bySeq.Max()
	return k
}

// dropsPerRecord bounds how many keys one record can drop. Otherwise the first write
// after a long pause could have to drop a million of them.
const dropsPerRecord = 16

// expire drops expired keys, the oldest first. It returns what their answers have taken.
func (t *keyTable) expire(now int64) (bytes int64) {
	for range dropsPerRecord {
		k := t.oldest()
		if k == nil || !expired(k.time, now) {
			break
		}
		bytes += k.answer.size()
		t.drop(k.key)
		t.bySeq.Delete(uint64(k.answer.seq))
		t.count(k.client, -1)
	}
	return bytes
}

// drop removes a key from the list of its hash. It copies the list, which other tables
// may share.
func (t *keyTable) drop(key string) {
	hash := hashOf(key)
	first, _ := t.byHash.Get(hash)
	if rest := first.without(key); rest != nil {
		t.byHash.Set(hash, rest)
	} else {
		t.byHash.Delete(hash)
	}
}

func (k *keyed) without(key string) *keyed {
	switch {
	case k == nil:
		return nil
	case k.key == key:
		return k.next
	}
	c := *k
	c.next = k.next.without(key)
	return &c
}
