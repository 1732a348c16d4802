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

// Limits of the stored answers; dedup_budget.go has the one for their memory. No answer is dropped while its sender may still
// ask for it, except with its whole session. Otherwise a repeated write could be applied twice.
const (
	// DedupRetention is how long answers are kept, in the map's time. For a client's key it counts from the key's
	// record, and for a session from the session's newest record.
	DedupRetention = 10 * time.Minute
	// MaxSessions bounds the number of sessions. At the limit, a new session evicts the least recently used ones.
	// Refusing it instead would let one client with many sessions keep all others from writing.
	MaxSessions = 10_000
	// MaxSessionDedupEntries bounds the stored answers of one session.
	MaxSessionDedupEntries = 20_000
)

// sweepRecords is the number of records between two searches for idle sessions.
const sweepRecords = 1024

// evictDivisor sets how many sessions are evicted together: one in so many. Finding the oldest ones means sorting all
// sessions, so it must not happen for each new session.
const evictDivisor = 16

// dedupLimits has the limits above, and the budget. Tests use lower ones.
type dedupLimits struct {
	sessions, responses int
	bytes               int64
}

// expired reports whether an answer or a session is past its retention. Both times are map times.
func expired(lastUsed, now int64) bool { return now-lastUsed > int64(DedupRetention) }

// dedupCache is the table of request ids. It stores the first answer to each transaction that has an id.
//
// A sender that gets no answer cannot know whether its write was applied, so it sends the write again, perhaps to a
// new primary. The table makes that safe. The invariant is that no id is executed twice: a repeated id gets its first
// answer, or it is refused. A large answer is stored without its entries. A transaction that the map's contents made
// fail has its answer stored too, or a late duplicate could succeed after the client saw a failure. The one exception
// is a client's own key, which counts as new once its answer has been dropped, after [DedupRetention].
//
// The obvious way is a cache at the primary, but a failover would lose it just when it is needed. So the table is
// part of the replicated state. One record carries both the id and the changes, and snapshots include the table. Only
// records change it, and it uses their times and never a clock. So it is the same at every replica at the same
// position. The primary looks ids up in its newest state, which includes uncommitted records.
//
// The table must be bounded, but simply dropping old answers would make a late duplicate look new. For the two kinds
// of [kv.ID] it does this:
//   - Each request of a session names the lowest serial that its sender still waits for. Lower answers are dropped,
//     and lower serials are refused from then on.
//   - A session is dropped when it is idle or evicted. Its id includes its birth, a seq from before it began. The
//     table keeps the highest birth of all dropped sessions as its horizon, and refuses an unknown session that was
//     not born after it. So one number stands for all dropped sessions. The horizon may also refuse a new session. Its
//     sender then begins another, born at the seq in the error.
//   - A client's own key has no birth, so it is never dropped early. While the budget is used up, new ids are refused.
//
// The table has no lock. Only the goroutine that owns the [Map] changes it. Each [ReadView] has a copy, made by
// [dedupCache.clone], from which another goroutine may write a snapshot. The trees are copy-on-write, and [owner]
// extends that to the sessions in them. See section 8 of pkg/protocol/DESIGN.md and section 3 of pkg/kv/DESIGN.md.
type dedupCache struct {
	limits   dedupLimits
	owner    *owner                       // marks the sessions that this table may change in place
	horizon  protocol.Seq                 // the highest birth of any dropped session
	sessions *btree.Map[string, *session] // by [kv.SessionID]; nil until there is one
	keys     keyTable
	bytes    int64 // the size of all answers, at most about MaxTotalDedupBytes
	costs    dedupCosts
}

func newDedupCache() dedupCache {
	return dedupCache{
		limits: dedupLimits{MaxSessions, MaxSessionDedupEntries, DefaultDedupBytes},
		owner:  new(owner),
		costs:  dedupCosts{byClient: btree.NewMap[uint32, int64](degree)},
	}
}

// clone returns a copy that can be changed independently. Both tables get a new owner, so neither changes the
// existing sessions in place.
func (d *dedupCache) clone() dedupCache {
	c := *d
	d.owner, c.owner = new(owner), new(owner)
	if d.sessions != nil {
		c.sessions = d.sessions.Copy()
	}
	c.keys, c.costs.byClient = d.keys.clone(), d.costs.byClient.Copy()
	return c
}

// session returns a session, or nil if it is not known.
func (d *dedupCache) session(name kv.SessionID) *session {
	if d.sessions == nil {
		return nil
	}
	s, _ := d.sessions.Get(string(name[:]))
	return s
}

func (d *dedupCache) putSession(name kv.SessionID, s *session) {
	if d.sessions == nil {
		d.sessions = btree.NewMap[string, *session](degree)
	}
	d.sessions.Set(string(name[:]), s)
}

func (d *dedupCache) sessionCount() int {
	if d.sessions == nil {
		return 0
	}
	return d.sessions.Len()
}

// lookup returns the stored answer for an id, if there is one. last is the seq of the
// newest record. An error means that the answer may have been dropped, so the request
// must not be executed.
func (d *dedupCache) lookup(id kv.ID, last protocol.Seq) (a dedupEntry, found bool, err error) {
	if !id.OfSession() {
		if k := d.keys.get(id.Key); k != nil {
			return k.response, true, nil
		}
		return dedupEntry{}, false, nil
	}
	s := d.session(id.Session)
	switch {
	case s == nil && (id.StartSeq <= d.horizon || id.StartSeq > last):
		return dedupEntry{}, false, sessionExpired(last,
			"unknown session started at seq %d: sessions started up to seq %d may have been evicted or expired after %s idle (current seq %d)",
			id.StartSeq, d.horizon, DedupRetention, last)
	case s == nil:
		return dedupEntry{}, false, nil
	case id.Serial < s.lowest:
		return dedupEntry{}, false, sessionExpired(last,
			"response to request %d was discarded after the sender acknowledged it: the session's cache starts at request %d",
			id.Serial, s.lowest)
	}
	if e := s.get(id.Serial); e != nil {
		return e.dedupEntry, true, nil
	}
	return dedupEntry{}, false, nil
}

// sessionExpired returns an error that names last as the birth for the sender's next session.
func sessionExpired(last protocol.Seq, format string, args ...any) error {
	err := problem.Errorf(problem.SessionExpired, format, args...)
	err.Seq = uint64(last)
	return err
}

// errCorruptID means that a record has an id that no primary could have accepted.
var errCorruptID = errors.New("corrupt request ID in record")

// checkRecord returns an error if no primary could have created the record at pos with this id.
func (d *dedupCache) checkRecord(id kv.ID, pos protocol.Position) error {
	first, found, err := d.lookup(id, pos.Seq-1)
	switch {
	case err != nil:
		return fmt.Errorf("%w: %w", errCorruptID, err)
	case found:
		return fmt.Errorf("%w: already used by record %d", errCorruptID, first.seq)
	}
	return nil
}

// add stores the answer for a new id, which lookup must have neither found nor refused. now is the map's time.
func (d *dedupCache) add(id kv.ID, client uint32, a dedupEntry, now int64) {
	d.bytes += a.size()
	d.costs.add(client, a.cost())
	if !id.OfSession() {
		d.keys.add(&keyEntry{key: strings.Clone(id.Key), client: client, response: a, time: now})
		return
	}
	old := d.session(id.Session)
	var s *session
	if old != nil {
		s = old.mutable(d.owner)
	} else {
		if d.sessionCount() >= d.limits.sessions {
			d.evictOldest(now)
		}
		s = &session{owner: d.owner, startSeq: id.StartSeq, client: client}
		d.costs.add(client, sessionCost)
	}
	if s != old {
		d.putSession(id.Session, s)
	}
	if id.Lowest > s.lowest {
		s.lowest = id.Lowest
		for a := range s.responses {
			if a.serial >= s.lowest {
				break
			}
			d.subtract(a.client, &a.dedupEntry)
		}
		s.dropBelow(s.lowest)
	}
	s.lastUsed = now
	s.add(sessionEntry{id.Serial, client, a})
}

// subtract takes an answer that is dropped out of the sums.
func (d *dedupCache) subtract(client uint32, a *dedupEntry) {
	d.bytes -= a.size()
	d.costs.add(client, -a.cost())
}

// expire drops expired keys and idle sessions, as part of applying the record with seq. now is that record's map
// time. It must be called after the record's own answer was added, because that ends the idle time of its session.
func (d *dedupCache) expire(seq protocol.Seq, now int64) {
	for range expirationsPerRecord {
		k := d.keys.expire(now)
		if k == nil {
			break
		}
		d.subtract(k.client, &k.response)
	}
	if seq%sweepRecords == 0 && d.sessionCount() > 0 {
		d.sweep(now)
	}
}

// sweep drops the idle sessions.
func (d *dedupCache) sweep(now int64) {
	var idle []string
	d.sessions.Scan(func(name string, s *session) bool {
		if expired(s.lastUsed, now) {
			idle = append(idle, name)
		}
		return true
	})
	for _, name := range idle {
		d.dropSession(name)
	}
}

// evictOldest drops the least recently used sessions: all idle ones, and at least one in evictDivisor. The ids decide
// between equal times, so that all replicas drop the same sessions.
func (d *dedupCache) evictOldest(now int64) {
	type use struct {
		time int64
		name string
	}
	uses := make([]use, 0, d.sessionCount())
	d.sessions.Scan(func(name string, s *session) bool {
		uses = append(uses, use{s.lastUsed, name})
		return true
	})
	slices.SortFunc(uses, func(a, b use) int {
		return cmp.Or(cmp.Compare(a.time, b.time), cmp.Compare(a.name, b.name))
	})
	for i, u := range uses {
		if i >= max(1, len(uses)/evictDivisor) && !expired(u.time, now) {
			return
		}
		d.dropSession(u.name)
	}
}

// dropSession drops a session. It raises the horizon, so that later requests of the session are refused.
func (d *dedupCache) dropSession(name string) {
	s, _ := d.sessions.Delete(name)
	for a := range s.responses {
		d.subtract(a.client, &a.dedupEntry)
	}
	d.costs.add(s.client, -sessionCost)
	d.horizon = max(d.horizon, s.startSeq)
}

// dedupEntry is the stored first answer to a transaction.
type dedupEntry struct {
	hash     uint64       // of the transaction, to detect another one with the same id
	seq      protocol.Seq // of the transaction's record
	revision kv.Revision  // of the map after the transaction
	rejected rejection
	outcome  *kv.Outcome // shared and immutable
}

// Bounds of the stored answers, in bytes as [kv.Outcome.Size] counts them. An answer that does not fit, and every
// answer for a client's own key, is stored without its entries. If it is still too large, it only says whether the
// conditions held.
const (
	maxResponseBytes   = 1 << 20  // of one answer
	MaxTotalDedupBytes = 64 << 20 // of all answers of a map
)

// plainSuccess is the outcome of nearly all writes. Their answers share it to save memory.
var plainSuccess = &kv.Outcome{Succeeded: true}

// newDedupEntry returns the answer to store for the record that m has applied last.
func newDedupEntry(record *txnRecord, m *Map, outcome kv.Outcome) dedupEntry {
	a := dedupEntry{hash: record.hash, seq: m.position.Seq, revision: m.revision, rejected: record.rejected, outcome: plainSuccess}
	if outcome.Succeeded && outcome.Ops == nil {
		return a
	}
	capacity := min(maxResponseBytes, MaxTotalDedupBytes-m.dedup.bytes)
	out := outcome // a copy, so that the common case above allocates nothing
	if !record.id.OfSession() || int64(out.Size()) > capacity {
		out = withoutEntries(out)
	}
	if out.Ops != nil && int64(out.Size()) > capacity {
		out = kv.Outcome{Succeeded: out.Succeeded, Truncated: true}
	}
	a.outcome = &out
	return a
}

// size returns the bytes that the answer counts towards [MaxTotalDedupBytes].
func (e *dedupEntry) size() int64 {
	if e.outcome == plainSuccess {
		return 0
	}
	return int64(e.outcome.Size())
}

// withoutEntries returns a copy of an outcome without any entries. The copy is marked as cut if there were some.
func withoutEntries(o kv.Outcome) kv.Outcome {
	o.Ops = slices.Clone(o.Ops)
	for i := range o.Ops {
		r := &o.Ops[i]
		o.Truncated = o.Truncated || r.Entries != nil
		r.Entries = nil
		if r.Txn != nil {
			r.Txn = new(withoutEntries(*r.Txn))
			o.Truncated = o.Truncated || r.Txn.Truncated
		}
	}
	return o
}

// owner is a token for copy-on-write. A table may change a session or a chunk in place only if that carries the
// table's present token. [dedupCache.clone] replaces the token, so the first change after a view was taken makes a copy,
// and further changes in the same batch do not. The struct has a byte because pointers to empty structs may be equal.
type owner struct{ _ byte }

// session stores the answers to the writes of one process, from the lowest serial that the process still waits for.
type session struct {
	owner    *owner
	startSeq protocol.Seq // a seq that was committed before the session began
	client   uint32       // that has begun the session, or 0; it is not replicated
	lowest   uint64       // lower serials are refused, and their answers are dropped
	lastUsed int64        // the map's time of the session's newest record
	count    int          // the number of answers in all chunks
	chunks   []*chunk     // in the order of their serials; none is empty
}

// chunk holds some answers of a session, sorted by serial. A session can have thousands of answers. With chunks,
// adding one to a shared session copies only one chunk and the list of pointers.
type chunk struct {
	owner     *owner
	responses []sessionEntry
}

// chunkLen is the most answers in a chunk.
const chunkLen = 16

type sessionEntry struct {
	serial uint64
	client uint32 // whose write it answers, or 0; it is not replicated
	dedupEntry
}

// mutable returns the session if it belongs to o, and otherwise a copy that does.
func (s *session) mutable(o *owner) *session {
	if s.owner == o {
		return s
	}
	c := *s
	c.owner = o
	c.chunks = append(make([]*chunk, 0, len(s.chunks)+2), s.chunks...)
	return &c
}

// mutableChunk makes chunk i changeable and returns it. Its answers may still share memory with views. They then have
// no spare capacity, so an insertion copies them. s must come from [session.mutable].
func (s *session) mutableChunk(i int) *chunk {
	c := s.chunks[i]
	if c.owner != s.owner {
		c = &chunk{s.owner, slices.Clip(c.responses)}
		s.chunks[i] = c
	}
	return c
}

// get returns the answer for serial, or nil.
func (s *session) get(serial uint64) *sessionEntry {
	if len(s.chunks) == 0 {
		return nil
	}
	c := s.chunks[s.chunkOf(serial)]
	if i, ok := c.find(serial); ok {
		return &c.responses[i]
	}
	return nil
}

// chunkOf returns the index of the chunk that serial belongs to. The session must have a chunk.
func (s *session) chunkOf(serial uint64) int {
	if last := len(s.chunks) - 1; s.chunks[last].responses[0].serial <= serial {
		return last
	}
	i := sort.Search(len(s.chunks), func(i int) bool { return s.chunks[i].responses[0].serial > serial })
	return max(i-1, 0)
}

// find returns the index at which serial is or would be inserted, and whether it is there.
func (c *chunk) find(serial uint64) (int, bool) {
	return slices.BinarySearchFunc(c.responses, serial, func(a sessionEntry, serial uint64) int {
		return cmp.Compare(a.serial, serial)
	})
}

// add stores the answer for a new serial. Serials can arrive out of order. s must come from [session.mutable].
func (s *session) add(a sessionEntry) {
	s.count++
	if len(s.chunks) == 0 {
		s.chunks = append(s.chunks, newChunk(s.owner, a))
		return
	}
	i := s.chunkOf(a.serial)
	c := s.mutableChunk(i)
	at, _ := c.find(a.serial)
	if len(c.responses) < chunkLen {
		c.responses = slices.Insert(c.responses, at, a)
		return
	}
	if at == chunkLen && i == len(s.chunks)-1 {
		s.chunks = slices.Insert(s.chunks, i+1, newChunk(s.owner, a))
		return
	}
	// Split the full chunk. With a new one for this answer, descending serials would each get their own.
	half := newChunk(s.owner, c.responses[chunkLen/2:]...)
	c.responses = slices.Clip(c.responses[:chunkLen/2])
	s.chunks = slices.Insert(s.chunks, i+1, half)
	if at > chunkLen/2 {
		c, at = half, at-chunkLen/2
	}
	c.responses = slices.Insert(c.responses, at, a)
}

func newChunk(o *owner, responses ...sessionEntry) *chunk {
	return &chunk{o, append(make([]sessionEntry, 0, chunkLen), responses...)}
}

// dropBelow removes the answers below serial lowest. s must come from [session.mutable].
func (s *session) dropBelow(lowest uint64) {
	for len(s.chunks) > 0 {
		c := s.chunks[0]
		n, _ := c.find(lowest)
		if n == 0 {
			break
		}
		s.count -= n
		if n == len(c.responses) {
			s.chunks[0] = nil
			s.chunks = s.chunks[1:]
			continue
		}
		hasOutcome := slices.ContainsFunc(c.responses[:n], func(a sessionEntry) bool { return a.outcome != plainSuccess })
		c = s.mutableChunk(0)
		c.responses = c.responses[n:]
		if hasOutcome {
			c.responses = slices.Clone(c.responses) // a subslice would keep the dropped outcomes alive
		}
	}
}

// responses iterates over the answers in the order of their serials. They must not be changed.
func (s *session) responses(yield func(*sessionEntry) bool) {
	for _, c := range s.chunks {
		for i := range c.responses {
			if !yield(&c.responses[i]) {
				return
			}
		}
	}
}

// countFrom returns how many answers remain if those below lowest are dropped.
func (s *session) countFrom(lowest uint64) int {
	n := s.count
	for _, c := range s.chunks {
		if c.responses[len(c.responses)-1].serial >= lowest {
			below, _ := c.find(lowest)
			return n - below
		}
		n -= len(c.responses)
	}
	return n
}

// latest returns the highest answered serial.
func (s *session) latest() uint64 {
	responses := s.chunks[len(s.chunks)-1].responses
	return responses[len(responses)-1].serial
}

// keyEntry is the stored answer for a client's own key, its Idempotency-Key. It is immutable.
type keyEntry struct {
	key      string
	client   uint32 // the client that chose the key, as in [kv.ID]
	response dedupEntry
	time     int64     // the map's time of the record
	next     *keyEntry // another key with the same hash
}

// keyTable stores the answers for clients' own keys. The zero value is empty.
type keyTable struct {
	// byHash finds keys by their hash. A tree of the keys themselves is several times
	// slower, because each comparison loads the text of another key.
	byHash *btree.Map[uint32, *keyEntry]
	// bySeq has the answers by the seq of their records, which is also the order of
	// their age.
	bySeq *btree.Map[uint64, *keyEntry]
}

// clone returns a copy that can be changed independently.
func (t *keyTable) clone() keyTable {
	if t.byHash == nil {
		return keyTable{}
	}
	return keyTable{t.byHash.Copy(), t.bySeq.Copy()}
}

func (t *keyTable) get(key string) *keyEntry {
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
func (t *keyTable) add(k *keyEntry) {
	if t.byHash == nil {
		t.byHash = btree.NewMap[uint32, *keyEntry](degree)
		t.bySeq = btree.NewMap[uint64, *keyEntry](degree)
	}
	if same, collides := t.byHash.Set(hashOf(k.key), k); collides {
		linked := *k
		linked.next = same
		k = &linked
		t.byHash.Set(hashOf(k.key), k)
	}
	t.bySeq.Set(uint64(k.response.seq), k)
}

// oldest returns the oldest answer, or nil.
func (t *keyTable) oldest() *keyEntry {
	if t.bySeq == nil {
		return nil
	}
	_, k, _ := t.bySeq.Min()
	return k
}

// latest returns the newest answer, or nil.
func (t *keyTable) latest() *keyEntry {
	if t.bySeq == nil {
		return nil
	}
	_, k, _ := t.bySeq.Max()
	return k
}

// expirationsPerRecord bounds how many keys one record can drop. Otherwise the first write
// after a long pause could have to drop a million of them.
const expirationsPerRecord = 16

// expire drops the oldest key if it has expired, and returns it. Otherwise it returns nil.
func (t *keyTable) expire(now int64) *keyEntry {
	k := t.oldest()
	if k == nil || !expired(k.time, now) {
		return nil
	}
	t.drop(k.key)
	t.bySeq.Delete(uint64(k.response.seq))
	return k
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

// without returns the list that begins at k, without a key. It copies the elements before that key.
func (k *keyEntry) without(key string) *keyEntry {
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
