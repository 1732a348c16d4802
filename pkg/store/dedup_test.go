package store

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
)

var testSession = kv.SessionID{1, 15: 2}

// serial returns a request ID in a session that starts at the first record.
func serial(n, lowest uint64) kv.ID {
	return kv.ID{Session: testSession, StartSeq: 1, Serial: n, Lowest: lowest}
}

// withID returns a copy of t with the given request ID.
func withID(id kv.ID, t *kv.Txn) *kv.Txn {
	c := *t
	c.ID = id
	return &c
}

// A retry receives the original response, even if the state has changed. A different transaction with the same ID is
// rejected.
func TestDedup_ExecutesExactlyOnce(t *testing.T) {
	for name, tc := range map[string]struct {
		txn          *kv.Txn
		out          kv.Outcome
		code         problem.Code
		wantRetryErr string
	}{
		"put":            {txn: newTxn(put("a", "2")), out: kv.Outcome{Succeeded: true}},
		"delete":         {txn: newTxn(del("gone")), out: kv.Outcome{Succeeded: true, Ops: []kv.OpResult{{Count: 1}}}},
		"delete nothing": {txn: newTxn(del("absent")), out: kv.Outcome{Succeeded: true}},
		"condition":      {txn: &kv.Txn{If: []kv.Cond{kv.Absent("a")}, Then: []kv.Op{put("a", "2")}}},
		"profile":        {txn: newTxn(put("id", "2")), code: problem.NotUpdatable, wantRetryErr: "was read-only"},
		"map full":       {txn: newTxn(put("large", strings.Repeat("v", 4000))), code: problem.OutOfMemory, wantRetryErr: "the map was full"},
	} {
		for _, id := range []kv.ID{serial(1, 1), {Key: "mine"}} {
			t.Run(name+"/"+id.Key, func(t *testing.T) {
				m := NewMap()
				m.LimitBytes(2000, "--max-bytes")
				err := m.ApplyProfile(at(1, 1), []byte(`{"initial": {"id": "1", "a": "1", "gone": "x"}, "read_only": ["id"]}`))
				require.NoError(t, err)
				first := execute(t, m, withID(id, tc.txn))
				require.True(t, first.Recorded, "no-ops are recorded too")
				require.Equal(t, tc.code, problem.CodeOf(first.Err))
				if first.Err == nil {
					require.Equal(t, tc.out, first.Outcome)
				}
				seq := m.position.Seq
				write(t, m, del("a"), put("absent", "there now"), put("gone", "back"))
				err = m.ApplyProfile(at(1, seq+2), []byte("{}"))
				require.NoError(t, err)
				m.LimitBytes(0, "--max-bytes")

				before := m.ReadView()
				retry := execute(t, m, withID(id, tc.txn))
				require.True(t, retry.Duplicate)
				require.False(t, retry.Recorded)
				require.Equal(t, seq, retry.Seq)
				require.Equal(t, first.Revision, retry.Revision)
				require.Equal(t, first.Outcome, retry.Outcome)
				require.Equal(t, tc.code, problem.CodeOf(retry.Err))
				if tc.wantRetryErr != "" {
					require.ErrorContains(t, retry.Err, tc.wantRetryErr)
				}
				other := execute(t, m, withID(id, newTxn(put("b", "other"))))
				require.Equal(t, problem.IDReused, problem.CodeOf(other.Err))
				require.ErrorContains(t, other.Err, id.AsKey())
				require.False(t, other.Recorded)
				requireSame(t, before, m.ReadView())
			})
		}
	}
}

// The cached response includes the entries that the transaction read, up to a size limit.
func TestDedup_CachesReadResults(t *testing.T) {
	m := NewMap()
	write(t, m, put("a", "1"), put("big", strings.Repeat("v", maxResponseBytes)))
	read := func(key string) *kv.Txn { return newTxn(get(key), put("b", "")) }
	small := execute(t, m, withID(serial(1, 1), read("a")))
	require.Len(t, small.Outcome.Ops[0].Entries, 1)
	large := execute(t, m, withID(serial(2, 1), read("big")))
	require.Len(t, large.Outcome.Ops[0].Entries, 1)
	require.Len(t, execute(t, m, withID(kv.ID{Key: "k"}, read("a"))).Outcome.Ops[0].Entries, 1)

	require.Equal(t, small.Outcome, execute(t, m, withID(serial(1, 1), read("a"))).Outcome)
	truncated := kv.Outcome{Succeeded: true, Truncated: true, Ops: []kv.OpResult{{Count: 1}, {}}}
	require.Equal(t, truncated, execute(t, m, withID(serial(2, 1), read("big"))).Outcome)
	require.Equal(t, truncated, execute(t, m, withID(kv.ID{Key: "k"}, read("a"))).Outcome)
}

// No primary can produce these records, so they must be reported as corrupt.
func TestApplyTxn_RejectsCorruptRecords(t *testing.T) {
	m := NewMap()
	write(t, m, put("a", "1"))
	execute(t, m, withID(serial(7, 5), newTxn(put("a", "2"))))
	execute(t, m, withID(kv.ID{Key: "k"}, newTxn(put("a", "3"))))
	other := kv.SessionID{9}
	good := appendTxnRecord(nil, &txnRecord{id: kv.ID{Session: other, StartSeq: 3, Serial: 1}, txn: newTxn(put("a", "4"))})
	bad := map[string][]byte{"too long": append(slices.Clip(good), 0)}
	for n := range good {
		bad[fmt.Sprint("cut at ", n)] = good[:n]
	}
	for name, e := range map[string]*txnRecord{
		"duplicate serial":  {id: serial(7, 5)},
		"below the lowest":  {id: serial(4, 4)},
		"key twice":         {id: kv.ID{Key: "k"}},
		"start seq 0":       {id: kv.ID{Session: other, Serial: 1}},
		"future start seq":  {id: kv.ID{Session: other, StartSeq: 4, Serial: 1}},
		"unknown rejection": {rejected: rejection(len(rejections))},
		"empty key":         {txn: newTxn(put("", "1"))},
		"value too long":    {txn: newTxn(put("a", strings.Repeat("v", kv.MaxValue+1)))},
	} {
		if e.txn == nil {
			e.txn = newTxn(put("a", "4"))
		}
		bad[name] = appendTxnRecord(nil, e)
	}
	before := m.ReadView()
	for name, payload := range bad {
		err := m.ApplyTxn(at(1, 4), payload)
		require.Error(t, err, name)
		requireSame(t, before, m.ReadView())
	}
	err := m.ApplyTxn(at(1, 4), good)
	require.NoError(t, err)
}

func TestDedup_ExplainsExpiredSession(t *testing.T) {
	m := NewMap()
	write(t, m, put("a", "1"))
	execute(t, m, withID(serial(7, 5), newTxn(put("a", "2"))))
	eval := execute(t, m, withID(serial(4, 1), newTxn(put("a", "2"))))
	require.Equal(t, problem.SessionExpired, problem.CodeOf(eval.Err))
	require.ErrorContains(t, eval.Err, "response to request 4 was discarded")
	eval = execute(t, m, withID(kv.ID{Session: kv.SessionID{9}, Serial: 1}, newTxn(put("a", "2"))))
	require.Equal(t, problem.SessionExpired, problem.CodeOf(eval.Err))
	require.ErrorContains(t, eval.Err, "unknown session started at seq 0")
	var p *problem.Error
	require.ErrorAs(t, eval.Err, &p)
	require.Equal(t, uint64(2), p.Seq, "the start seq for a new session")
}

// The limits match the documentation.
func TestDedup_EnforcesLimits(t *testing.T) {
	m := NewMap()
	write(t, m, put("a", "1"))
	txn, now := newTxn(put("a", "2")), int64(2)
	execute := func(id kv.ID) Evaluation {
		eval, _, err := m.Execute(withID(id, txn), at(1, m.position.Seq+1), now, nil)
		require.NoError(t, err)
		return eval
	}
	for n := range uint64(MaxSessionDedupEntries) {
		execute(serial(n+1, 1))
	}
	eval := execute(serial(MaxSessionDedupEntries+1, 1))
	require.Equal(t, problem.Overloaded, problem.CodeOf(eval.Err))
	require.ErrorContains(t, eval.Err, "20000 cached responses, starting at request 1")
	require.False(t, eval.Recorded)
	require.True(t, execute(serial(MaxSessionDedupEntries, 1)).Duplicate)

	session := func(n int) kv.ID {
		return kv.ID{Session: kv.SessionID{2, byte(n >> 8), byte(n)}, StartSeq: m.position.Seq, Serial: 1}
	}
	sessions := func() int {
		n, _ := m.RequestIDCounts()
		return n
	}
	ids := []kv.ID{serial(MaxSessionDedupEntries, 1)}
	for n := 1; n < MaxSessions; n++ {
		require.Equal(t, n, sessions())
		now++
		ids = append(ids, session(n))
		require.NoError(t, execute(ids[n]).Err)
	}
	require.Equal(t, MaxSessions, sessions())
	require.Equal(t, protocol.Seq(0), m.dedup.horizon, "none was dropped")
	require.True(t, execute(ids[0]).Duplicate)

	// A new session evicts the oldest ones, whose retries are then rejected permanently.
	now++
	fresh := session(MaxSessions)
	require.NoError(t, execute(fresh).Err)
	const dropped = MaxSessions / evictDivisor
	require.Equal(t, MaxSessions-dropped+1, sessions())
	for n, id := range append(ids, fresh) {
		if eval := execute(id); n < dropped {
			require.Equal(t, problem.SessionExpired, problem.CodeOf(eval.Err))
			require.False(t, eval.Recorded)
		} else {
			require.True(t, eval.Duplicate)
		}
	}
}

// After a full disk, the writer rolls back to an earlier read view. The keys of the discarded batch must not be charged
// to it.
func TestDedup_DerivedMapHasSeparateCosts(t *testing.T) {
	send := func(m *Map, key string) {
		txn := withID(kv.ID{Key: key}.WithClient("ann"), newTxn(put(key, "v")))
		_, _, err := m.Execute(txn, at(1, m.position.Seq+1), 1, nil)
		require.NoError(t, err)
	}
	m := NewMap()
	send(m, "kept")
	view, ann := m.ReadView(), m.dedup.keys.oldest().client
	next := view.Map()
	send(next, "dropped")
	require.EqualValues(t, 2*MinDedupEntryCost, next.dedup.costs.forClient(ann))
	require.EqualValues(t, MinDedupEntryCost, view.dedup.costs.forClient(ann))
}

// collidingKeys returns two keys with the same hash.
func collidingKeys(t *testing.T) (string, string) {
	seen := map[uint32]string{}
	for i := range 1_000_000 {
		key := strconv.Itoa(i)
		if other, ok := seen[keyHash(key)]; ok {
			return other, key
		}
		seen[keyHash(key)] = key
	}
	require.Fail(t, "no two keys of the same hash")
	return "", ""
}

func TestKeyTable_HandlesHashCollisions(t *testing.T) {
	key1, key2 := collidingKeys(t)
	response := func(seq protocol.Seq) dedupEntry {
		return dedupEntry{hash: uint64(seq), seq: seq, outcome: plainSuccess}
	}
	var table keyTable
	table.add(&keyEntry{key: key1, response: response(1), time: 1})
	require.Nil(t, table.get(key2))
	before := table.clone()
	table.add(&keyEntry{key: key2, response: response(2), time: 2})
	require.Equal(t, response(1), table.get(key1).response)
	require.Equal(t, response(2), table.get(key2).response)
	require.Equal(t, 2, table.len())
	require.Nil(t, before.get(key2), "a clone is unaffected")

	both := table.clone()
	table.expire(1 + int64(DedupRetention) + 1)
	require.Nil(t, table.get(key1))
	require.Equal(t, response(2), table.get(key2).response)
	table.expire(2 + int64(DedupRetention) + 1)
	require.Nil(t, table.get(key2))
	require.Zero(t, table.len())
	require.Zero(t, table.byHash.Len())
	require.Equal(t, response(1), both.get(key1).response)
	require.Equal(t, response(2), both.get(key2).response)
}

// dedupModel is a reference model of the deduplication cache.
type dedupModel struct {
	horizon  protocol.Seq
	sessions map[kv.SessionID]*sessionModel
	keys     []keyModel // oldest first
}

type sessionModel struct {
	startSeq  protocol.Seq
	lowest    uint64
	lastUsed  int64
	responses map[uint64]dedupEntry
}

type keyModel struct {
	key      string
	client   uint32
	response dedupEntry
	time     int64
}

func (m *dedupModel) find(id kv.ID) (dedupEntry, bool) {
	if s := m.sessions[id.Session]; s != nil {
		entry, ok := s.responses[id.Serial]
		return entry, ok
	}
	i := slices.IndexFunc(m.keys, func(k keyModel) bool { return k.key == id.Key })
	if id.HasSession() || i < 0 {
		return dedupEntry{}, false
	}
	return m.keys[i].response, true
}

func (m *dedupModel) isEvicted(id kv.ID, last protocol.Seq) bool {
	s := m.sessions[id.Session]
	switch {
	case !id.HasSession():
		return false
	case s != nil:
		return id.Serial < s.lowest
	}
	return id.StartSeq <= m.horizon || id.StartSeq > last
}

func (m *dedupModel) isFull(id kv.ID, l dedupLimits) bool {
	unacked, isGap := 0, false
	costs, available := map[uint32]int64{}, l.bytes
	for name, s := range m.sessions {
		costs[0] += sessionCost
		for serial, entry := range s.responses {
			if name == id.Session && serial < id.Lowest {
				continue
			}
			costs[0] += entry.cost()
			if name == id.Session {
				unacked++
				isGap = id.Serial == id.Lowest
			}
		}
	}
	for _, k := range m.keys {
		costs[k.client] += k.response.cost()
	}
	for client, n := range costs {
		if client != id.Client {
			available -= n
		}
	}
	return unacked >= l.responses || costs[id.Client] >= available*4/5 || (!isGap && costs[id.Client] >= available*3/5)
}

func (m *dedupModel) hasExpired(now int64) bool {
	for _, s := range m.sessions {
		if expired(s.lastUsed, now) {
			return true
		}
	}
	return len(m.keys) > 0 && expired(m.keys[0].time, now)
}

func (m *dedupModel) add(id kv.ID, entry dedupEntry, now int64, l dedupLimits) {
	if !id.HasSession() {
		m.keys = append(m.keys, keyModel{id.Key, id.Client, entry, now})
		return
	}
	s := m.sessions[id.Session]
	if s == nil {
		if len(m.sessions) >= l.sessions {
			m.evict(now, l)
		}
		s = &sessionModel{startSeq: id.StartSeq, responses: map[uint64]dedupEntry{}}
		m.sessions[id.Session] = s
	}
	s.lastUsed, s.lowest = now, max(s.lowest, id.Lowest)
	s.responses[id.Serial] = entry
	for serial := range s.responses {
		if serial < s.lowest {
			delete(s.responses, serial)
		}
	}
}

func (m *dedupModel) sweep(now int64) {
	for name, s := range m.sessions {
		if expired(s.lastUsed, now) {
			m.horizon = max(m.horizon, s.startSeq)
			delete(m.sessions, name)
		}
	}
}

// evict evicts the expired sessions or, if there are none, the least recently used one.
func (m *dedupModel) evict(now int64, l dedupLimits) {
	m.sweep(now)
	if len(m.sessions) < l.sessions {
		return
	}
	var oldest kv.SessionID
	for name, s := range m.sessions {
		o := m.sessions[oldest]
		if o == nil || s.lastUsed < o.lastUsed || (s.lastUsed == o.lastUsed && bytes.Compare(name[:], oldest[:]) < 0) {
			oldest = name
		}
	}
	m.horizon = max(m.horizon, m.sessions[oldest].startSeq)
	delete(m.sessions, oldest)
}

// expire must be called after each record.
func (m *dedupModel) expire(seq protocol.Seq, now int64) {
	for n := 0; n < expirationsPerRecord && len(m.keys) > 0 && expired(m.keys[0].time, now); n++ {
		m.keys = m.keys[1:]
	}
	if seq%sweepRecords == 0 {
		m.sweep(now)
	}
}

// toModel converts a deduplication cache to its model.
func toModel(cache *dedupCache) *dedupModel {
	m := &dedupModel{horizon: cache.horizon, sessions: map[kv.SessionID]*sessionModel{}}
	if cache.sessions != nil {
		asTree(cache.sessions).Scan(func(name string, s *session) bool {
			c := &sessionModel{s.startSeq, s.lowest, s.lastUsed, map[uint64]dedupEntry{}}
			for _, r := range s.chunks {
				for _, entry := range r.responses {
					c.responses[entry.serial] = entry.dedupEntry
				}
			}
			if len(c.responses) != s.count {
				panic(fmt.Sprintf("count is %d, but found %d responses", s.count, len(c.responses)))
			}
			m.sessions[kv.SessionID([]byte(name))] = c
			return true
		})
	}
	if cache.keys.bySeq != nil {
		asTree(cache.keys.bySeq).Scan(func(_ uint64, k *keyEntry) bool {
			m.keys = append(m.keys, keyModel{k.key, k.client, k.response, k.time})
			return true
		})
	}
	return m
}

// dedupFixture sends the same requests to a map and to the model.
type dedupFixture struct {
	t        *testing.T
	rng      *rand.Rand
	m        *Map
	model    *dedupModel
	limits   dedupLimits
	now      int64
	busy     bool    // few sessions with many responses
	sessions []kv.ID // the current sessions
}

// TestDedup_MatchesReferenceModel compares every result and the cache contents with the model, across long pauses, full
// caches, clones and restarts from snapshots.
func TestDedup_MatchesReferenceModel(t *testing.T) {
	for seed := range testsize.Choose[uint64](t, 3, 6) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			f := &dedupFixture{
				t: t, rng: rand.New(rand.NewPCG(seed, 7)), m: NewMap(), now: 1,
				model: &dedupModel{sessions: map[kv.SessionID]*sessionModel{}}, limits: dedupLimits{6, 150, 60 << 10}, busy: seed%3 == 0,
			}
			if f.busy {
				f.limits.bytes = DefaultDedupBytes
			}
			f.m.dedup.limits = f.limits
			err := f.m.ApplyProfile(at(1, 1), []byte(`{"initial": {"there": "1"}, "read_only": ["locked"]}`))
			require.NoError(t, err)
			f.model.expire(1, f.m.time)
			for i := range 3000 {
				f.step()
				if i%97 == 0 {
					f.requireMatchesModel(&f.m.dedup)
					f.restart()
				}
			}
			f.requireMatchesModel(&f.m.dedup)
		})
	}
}

func (f *dedupFixture) requireMatchesModel(cache *dedupCache) {
	f.t.Helper()
	got := toModel(cache)
	require.Equal(f.t, f.model.horizon, got.horizon)
	require.Equal(f.t, f.model.sessions, got.sessions)
	require.Len(f.t, got.keys, len(f.model.keys))
	for i := range got.keys {
		require.Equal(f.t, f.model.keys[i], got.keys[i])
	}

	var resultBytes int64
	for _, k := range got.keys {
		resultBytes += k.response.size()
	}
	for _, s := range got.sessions {
		for _, entry := range s.responses {
			resultBytes += entry.size()
		}
	}
	require.Equal(f.t, resultBytes, cache.resultBytes())
}

// restart continues with a clone or a decoded snapshot of the state. It then modifies the old state, which must not
// affect the new one.
func (f *dedupFixture) restart() {
	old := f.m
	switch f.rng.IntN(3) {
	case 0:
		var text bytes.Buffer
		require.NoError(f.t, f.m.ReadView().EncodeTo(&text))
		var err error
		f.m, err = DecodeMap(&text)
		require.NoError(f.t, err)
		f.m.dedup.limits = f.limits
	case 1:
		f.m = reopen(f.m)
	case 2:
		view := f.m.ReadView()
		defer func() { f.requireMatchesModel(&view.dedup) }() // read views are immutable
		old = reopen(f.m)
	}
	for i := range 30 { // must not affect f.m
		id := kv.ID{Session: kv.SessionID{99}, StartSeq: old.position.Seq, Serial: uint64(i + 1)}
		err := old.ApplyTxn(at(1, old.position.Seq+1), appendTxnRecord(nil, &txnRecord{id: id, time: f.now, txn: newTxn()}))
		require.NoError(f.t, err)
	}
	f.requireMatchesModel(&f.m.dedup)
}

func (f *dedupFixture) step() {
	switch n := f.rng.IntN(100); {
	case f.busy:
		f.now++
	case n < 2:
		f.now += int64(DedupRetention) / int64(1+f.rng.IntN(3))
	case n < 50:
		f.now += f.rng.Int64N(int64(DedupRetention) / 200)
	}
	var id kv.ID
	switch n := f.rng.IntN(10); {
	case n < 6:
		id = f.sessionID()
	case n < 9:
		id = kv.ID{Key: fmt.Sprintf("key-%d", f.rng.IntN(120)), Client: uint32(f.rng.IntN(3))}
	}
	f.send(f.request(id))
}

// sessionID returns an ID in one of a few sessions, and occasionally starts a new session.
func (f *dedupFixture) sessionID() kv.ID {
	if len(f.sessions) < 3 || (!f.busy && f.rng.IntN(60) == 0) {
		name := kv.ID{Session: kv.SessionID{1 + byte(f.rng.IntN(98)), byte(len(f.sessions))}}
		// The start seq may be in the future or long past.
		name.StartSeq = protocol.Seq(f.rng.IntN(int(f.m.position.Seq) + 3))
		if f.rng.IntN(2) == 0 {
			name.StartSeq = f.m.position.Seq
		}
		f.sessions = append(f.sessions, name)
	}
	i := len(f.sessions) - 1 - min(f.rng.IntN(8), f.rng.IntN(len(f.sessions)))
	id := f.sessions[max(i, 0)]
	lowest := uint64(1)
	if s := f.model.sessions[id.Session]; s != nil {
		lowest = max(s.lowest, 1)
	}
	id.Serial = max(lowest+uint64(f.rng.IntN(400)), 3) - 2
	switch n := f.rng.IntN(12); {
	case n < 3 && !f.busy:
		id.Lowest = min(id.Serial, lowest+uint64(f.rng.IntN(2)*f.rng.IntN(3)*f.rng.IntN(9)))
	case n == 0:
		id.Lowest = min(id.Serial, lowest+uint64(f.rng.IntN(12)))
	}
	return id
}

// request returns one of a few transactions, including rejected ones and no-ops. Occasionally it reuses an ID for a
// different transaction.
func (f *dedupFixture) request(id kv.ID) *kv.Txn {
	kind := int(id.Serial) + len(id.Key)
	if id.Key != "" {
		kind += int(id.Key[len(id.Key)-1])
	}
	if f.rng.IntN(8) == 0 {
		kind++
	}
	return withID(id, [...]*kv.Txn{
		newTxn(put("there", "x")), newTxn(put("locked", "x")), newTxn(del("absent")), {If: []kv.Cond{kv.Absent("there")}, Then: []kv.Op{put("there", "y")}},
	}[kind%4])
}

func (f *dedupFixture) send(txn *kv.Txn) {
	id, last := txn.ID, f.m.position.Seq
	eval, _, err := f.m.Execute(txn, at(1, last+1), f.now, nil)
	require.NoError(f.t, err)
	cached, found := f.model.find(id)
	switch {
	case id.IsZero():
	case f.model.isEvicted(id, last):
		f.requireRejected(eval, problem.SessionExpired)
		return
	case found && cached.hash != txn.Hash():
		f.requireRejected(eval, problem.IDReused)
		return
	case found:
		require.Equal(f.t, Evaluation{Duplicate: true, Seq: cached.seq, Revision: cached.revision, Outcome: *cached.outcome, Err: eval.Err}, eval)
		require.Equal(f.t, cached.rejected, toRejection(eval.Err))
		return
	case f.model.isFull(id, f.limits):
		require.Equal(f.t, f.model.hasExpired(f.now), eval.Retry)
		if eval.Retry {
			require.True(f.t, eval.Recorded)
			f.model.expire(last+1, f.m.time)
			eval.Recorded = false
		}
		f.requireRejected(eval, problem.Overloaded)
		return
	}
	require.False(f.t, eval.Duplicate)
	require.Equal(f.t, !id.IsZero() || eval.Wrote(), eval.Recorded)
	if !eval.Recorded {
		return
	}
	if !id.IsZero() {
		f.model.add(id, dedupEntry{txn.Hash(), last + 1, eval.Revision, toRejection(eval.Err), &eval.Outcome}, f.m.time, f.limits)
	}
	f.model.expire(last+1, f.m.time)
}

func (f *dedupFixture) requireRejected(eval Evaluation, code problem.Code) {
	f.t.Helper()
	require.Equal(f.t, code, problem.CodeOf(eval.Err))
	require.False(f.t, eval.Recorded || eval.Duplicate)
}
