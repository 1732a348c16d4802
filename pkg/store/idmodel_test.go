package store

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// idModel is a simple model of the table of request ids.
type idModel struct {
	horizon  protocol.Seq
	sessions map[kv.SessionID]*sessionModel
	keys     []keyModel // by age
}

type sessionModel struct {
	birth   protocol.Seq
	lowest  uint64
	used    int64
	answers map[uint64]answer
}

type keyModel struct {
	key    string
	client uint32
	answer answer
	time   int64
}

func (m *idModel) find(id kv.ID) (answer, bool) {
	if s := m.sessions[id.Session]; s != nil {
		a, ok := s.answers[id.Serial]
		return a, ok
	}
	i := slices.IndexFunc(m.keys, func(k keyModel) bool { return k.key == id.Key })
	if id.OfSession() || i < 0 {
		return answer{}, false
	}
	return m.keys[i].answer, true
}

func (m *idModel) forgotten(id kv.ID, last protocol.Seq) bool {
	s := m.sessions[id.Session]
	switch {
	case !id.OfSession():
		return false
	case s != nil:
		return id.Serial < s.lowest
	}
	return id.Birth <= m.horizon || id.Birth > last
}

func (m *idModel) full(id kv.ID, now int64, l idLimits) bool {
	s := m.sessions[id.Session]
	switch {
	case !id.OfSession():
		own := 0
		for _, k := range m.keys {
			if k.client == id.Client && id.Client != 0 {
				own++
			}
		}
		return len(m.keys) > 0 && !expired(m.keys[0].time, now) && (len(m.keys) >= l.keys || own >= l.keysOfOne)
	case s != nil:
		n := 0
		for serial := range s.answers {
			if serial >= id.Lowest {
				n++
			}
		}
		return n >= l.answers
	}
	return false
}

func (m *idModel) add(id kv.ID, a answer, now int64, l idLimits) {
	if !id.OfSession() {
		m.keys = append(m.keys, keyModel{id.Key, id.Client, a, now})
		return
	}
	s := m.sessions[id.Session]
	if s == nil {
		if len(m.sessions) >= l.sessions {
			m.makeRoom(now, l)
		}
		s = &sessionModel{birth: id.Birth, answers: map[uint64]answer{}}
		m.sessions[id.Session] = s
	}
	s.used, s.lowest = now, max(s.lowest, id.Lowest)
	s.answers[id.Serial] = a
	for serial := range s.answers {
		if serial < s.lowest {
			delete(s.answers, serial)
		}
	}
}

func (m *idModel) sweep(now int64) {
	for name, s := range m.sessions {
		if expired(s.used, now) {
			m.horizon = max(m.horizon, s.birth)
			delete(m.sessions, name)
		}
	}
}

// makeRoom drops the idle sessions. If there are none, it drops the one that was used longest ago.
func (m *idModel) makeRoom(now int64, l idLimits) {
	m.sweep(now)
	if len(m.sessions) < l.sessions {
		return
	}
	var oldest kv.SessionID
	for name, s := range m.sessions {
		o := m.sessions[oldest]
		if o == nil || s.used < o.used || s.used == o.used && bytes.Compare(name[:], oldest[:]) < 0 {
			oldest = name
		}
	}
	m.horizon = max(m.horizon, m.sessions[oldest].birth)
	delete(m.sessions, oldest)
}

// expire must be called after each record.
func (m *idModel) expire(seq protocol.Seq, now int64) {
	for n := 0; n < dropsPerRecord && len(m.keys) > 0 && expired(m.keys[0].time, now); n++ {
		m.keys = m.keys[1:]
	}
	if seq%sweepEvery == 0 {
		m.sweep(now)
	}
}

// idsOf returns the content of a table as a model.
func idsOf(t *idTable) *idModel {
	m := &idModel{horizon: t.horizon, sessions: map[kv.SessionID]*sessionModel{}}
	if t.sessions != nil {
		t.sessions.Scan(func(name string, s *session) bool {
			c := &sessionModel{s.birth, s.lowest, s.used, map[uint64]answer{}}
			for _, r := range s.runs {
				for _, a := range r.answers {
					c.answers[a.serial] = a.answer
				}
			}
			if len(c.answers) != s.count {
				panic(fmt.Sprintf("%d answers are counted, %d are there", s.count, len(c.answers)))
			}
			m.sessions[kv.SessionID([]byte(name))] = c
			return true
		})
	}
	if t.keys.bySeq != nil {
		t.keys.bySeq.Scan(func(_ uint64, k *keyed) bool {
			m.keys = append(m.keys, keyModel{k.key, k.client, k.answer, k.time})
			return true
		})
	}
	return m
}

// idWorld sends the same requests to a map and to the model.
type idWorld struct {
	t      *testing.T
	rng    *rand.Rand
	m      *Map
	model  *idModel
	limits idLimits
	now    int64
	busy   bool    // few sessions with many answers
	names  []kv.ID // the present sessions
}

// TestRequestIDsAgainstAModel compares every result and the whole table with the model,
// with long pauses, full tables, clones, and restarts from snapshots.
func TestRequestIDsAgainstAModel(t *testing.T) {
	for seed := range uint64(6) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			w := &idWorld{
				t: t, rng: rand.New(rand.NewPCG(seed, 7)), m: NewMap(), now: 1,
				model: &idModel{sessions: map[kv.SessionID]*sessionModel{}}, limits: idLimits{6, 150, 60, 35}, busy: seed%3 == 0,
			}
			w.m.ids.limits = w.limits
			err := w.m.ApplyProfile(at(1, 1), []byte(`{"initial": {"there": "1"}, "read_only": ["locked"]}`))
			require.NoError(t, err)
			w.model.expire(1, w.m.time)
			for i := range 3000 {
				w.step()
				if i%97 == 0 {
					w.same(&w.m.ids)
					w.restart()
				}
			}
			w.same(&w.m.ids)
		})
	}
}

func (w *idWorld) same(t *idTable) {
	w.t.Helper()
	got := idsOf(t)
	require.Equal(w.t, w.model.horizon, got.horizon)
	require.Equal(w.t, w.model.sessions, got.sessions)
	require.Len(w.t, got.keys, len(w.model.keys))
	for i := range got.keys {
		require.Equal(w.t, w.model.keys[i], got.keys[i])
	}
}

// restart continues with a copy of the state: a clone, or one from a snapshot.
// Meanwhile the old state is changed further, which must not affect the copy.
func (w *idWorld) restart() {
	old := w.m
	switch w.rng.IntN(3) {
	case 0:
		var text bytes.Buffer
		require.NoError(w.t, w.m.View().EncodeTo(&text))
		var err error
		w.m, err = DecodeMap(&text)
		require.NoError(w.t, err)
		w.m.ids.limits = w.limits
	case 1:
		w.m = w.m.View().Map(w.m.limit)
	case 2:
		view := w.m.View()
		defer func() { w.same(&view.ids) }() // a view never changes
		old = w.m.View().Map(w.m.limit)
	}
	for i := range 30 { // must not affect w.m
		id := kv.ID{Session: kv.SessionID{99}, Birth: old.position.Seq, Serial: uint64(i + 1)}
		err := old.ApplyTxn(at(1, old.position.Seq+1), appendEffect(nil, &effect{id: id, time: w.now, txn: do()}))
		require.NoError(w.t, err)
	}
	w.same(&w.m.ids)
}

func (w *idWorld) step() {
	switch n := w.rng.IntN(100); {
	case w.busy:
		w.now++
	case n < 2:
		w.now += int64(KeepFor) / int64(1+w.rng.IntN(3))
	case n < 50:
		w.now += int64(w.rng.IntN(int(KeepFor) / 200))
	}
	var id kv.ID
	switch n := w.rng.IntN(10); {
	case n < 6:
		id = w.sessionID()
	case n < 9:
		id = kv.ID{Key: fmt.Sprintf("key-%d", w.rng.IntN(120)), Client: uint32(w.rng.IntN(3))}
	}
	w.send(w.request(id))
}

// sessionID returns one of a few sessions, and sometimes a new one.
func (w *idWorld) sessionID() kv.ID {
	if len(w.names) < 3 || !w.busy && w.rng.IntN(60) == 0 {
		name := kv.ID{Session: kv.SessionID{1 + byte(w.rng.IntN(98)), byte(len(w.names))}}
		// The birth may also be in the future, or long ago.
		name.Birth = protocol.Seq(w.rng.IntN(int(w.m.position.Seq) + 3))
		if w.rng.IntN(2) == 0 {
			name.Birth = w.m.position.Seq
		}
		w.names = append(w.names, name)
	}
	i := len(w.names) - 1 - min(w.rng.IntN(8), w.rng.IntN(len(w.names)))
	id := w.names[max(i, 0)]
	lowest := uint64(1)
	if s := w.model.sessions[id.Session]; s != nil {
		lowest = max(s.lowest, 1)
	}
	id.Serial = max(lowest+uint64(w.rng.IntN(400)), 3) - 2
	switch n := w.rng.IntN(12); {
	case n < 3 && !w.busy:
		id.Lowest = min(id.Serial, lowest+uint64(w.rng.IntN(2)*w.rng.IntN(3)*w.rng.IntN(9)))
	case n == 0:
		id.Lowest = min(id.Serial, lowest+uint64(w.rng.IntN(12)))
	}
	return id
}

// request returns one of a few transactions. Some are refused, and some change nothing.
// Copies with the same id are rarely another transaction.
func (w *idWorld) request(id kv.ID) *kv.Txn {
	kind := int(id.Serial) + len(id.Key)
	if id.Key != "" {
		kind += int(id.Key[len(id.Key)-1])
	}
	if w.rng.IntN(8) == 0 {
		kind++
	}
	return named(id, [...]*kv.Txn{
		do(put("there", "x")), do(put("locked", "x")), do(del("absent")), {If: []kv.Cond{kv.Absent("there")}, Then: []kv.Op{put("there", "y")}},
	}[kind%4])
}

func (w *idWorld) send(txn *kv.Txn) {
	id, last := txn.ID, w.m.position.Seq
	v, _, err := w.m.Execute(txn, at(1, last+1), w.now, nil)
	require.NoError(w.t, err)
	first, found := w.model.find(id)
	switch {
	case id.IsZero():
	case w.model.forgotten(id, last):
		w.refused(v, problem.SessionExpired)
		return
	case found && first.hash != txn.Hash():
		w.refused(v, problem.IDReused)
		return
	case found:
		require.Equal(w.t, Verdict{Repeated: true, Seq: first.seq, Revision: first.revision, Outcome: *first.outcome, Err: v.Err}, v)
		require.Equal(w.t, first.refused, refusalOf(v.Err))
		return
	case w.model.full(id, w.now, w.limits):
		w.refused(v, problem.Overloaded)
		return
	}
	require.False(w.t, v.Repeated)
	require.Equal(w.t, !id.IsZero() || v.Wrote(), v.Recorded)
	if !v.Recorded {
		return
	}
	if !id.IsZero() {
		w.model.add(id, answer{txn.Hash(), last + 1, v.Revision, refusalOf(v.Err), &v.Outcome}, w.m.time, w.limits)
	}
	w.model.expire(last+1, w.m.time)
}

func (w *idWorld) refused(v Verdict, code problem.Code) {
	w.t.Helper()
	require.Equal(w.t, code, problem.CodeOf(v.Err))
	require.False(w.t, v.Recorded || v.Repeated)
}
