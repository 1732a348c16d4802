package store

import (
	"bytes"
	"cmp"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
)

// TestReplicasAgreeOnRandomHistories carries out random requests of the whole language of package kv. After each one, a second
// replica applies the record. Often a third is made from a snapshot and takes its place. All must agree.
// Reads of earlier revisions, in pages, and watches are compared with a naive copy of everything that was.
// UNDERSTUDY_HISTORIES sets the number of seeds.
func TestReplicasAgreeOnRandomHistories(t *testing.T) {
	seeds, err := strconv.ParseUint(cmp.Or(os.Getenv("UNDERSTUDY_HISTORIES"), testsize.Choose("8", "16")), 10, 64)
	require.NoError(t, err)
	for seed := range seeds {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			h := &history{T: t, Rand: rand.New(rand.NewPCG(seed, 77)), m: NewMap(), other: NewMap(), epoch: 1}
			h.m.ids.limits.sessions, h.other.ids.limits.sessions = fewSessions, fewSessions
			h.was = []moment{{revision: kv.Empty}}
			h.keys = 5 + h.IntN(60)
			steps := 100 + h.IntN(900)
			switch seed % 8 {
			case 3:
				h.size = 65 << 10
			case 5:
				h.keys = manyKeys
			case 7:
				h.size, h.keys, steps = kv.MaxValue, 12, 60
			}
			switch seed % 5 {
			case 2:
				h.m.LimitBytes(int64(1000 + h.IntN(h.keys*(h.size+60))))
			case 4:
				h.profile = []byte(profiles[h.IntN(len(profiles))])
			}
			h.restores = seed%3 == 0
			for range steps {
				h.step()
			}
			h.replicate()
		})
	}
}

var profiles = []string{
	`{}`, `{"initial": {"k001": "first", "k002": ""}, "read_only": ["k001", "k003"]}`,
	`{"initial": {"k000": "a", "k001": "b", "k004": "c"}, "read_only": ["k001"], "other_keys": "refuse"}`,
}

// fewSessions are so few that new ones take the places of others.
const fewSessions = 3

// manyKeys are so many that most deletions stay.
const manyKeys = 400

// history is a map with all that it has been.
type history struct {
	*testing.T
	*rand.Rand
	m, other *Map
	epoch    protocol.Epoch
	now      int64
	birth    protocol.Seq // of the newest session
	serial   uint64       // the newest one in it
	keys     int          // how many there are
	size     int          // of many values
	leases   []kv.LeaseID
	profile  []byte // nil: none
	restores bool

	was   []moment    // after each change
	log   []change    // all of them
	lost  kv.Revision // where a fork or a restore has ended all watches
	asked kv.Revision // the last compaction of a client

	kept     *View // as for the transfer of a snapshot, which encodes it again after a break
	keptText []byte
}

type moment struct {
	revision kv.Revision
	entries  []kv.Entry
}

func (h *history) key() string {
	switch h.IntN(40) {
	case 0:
		return fmt.Sprintf("k%03d\x00", h.IntN(h.keys))
	case 1:
		return fmt.Sprintf("\xff\xff%d", h.IntN(3))
	case 2:
		return strings.Repeat("\x00", 1+h.IntN(3))
	case 3:
		return strings.Repeat("k", kv.MaxKey-h.IntN(2))
	}
	return fmt.Sprintf("k%03d", h.IntN(h.keys))
}

func (h *history) span() (string, string) {
	a, b := h.key(), h.key()
	switch h.IntN(8) {
	case 0:
		return a, kv.NoEnd
	case 1:
		return "", kv.NoEnd
	case 2, 3, 4:
		if a, b = min(a, b), max(a, b); b != kv.NoEnd {
			return a, b
		}
	}
	return a, ""
}

func (h *history) value() string {
	switch {
	case h.size > 0 && h.IntN(3) > 0:
		return strings.Repeat("x", h.size-h.IntN(2))
	case h.IntN(50) == 0:
		return strings.Repeat("x", 30_000+h.IntN(60_000))
	}
	return strings.Repeat("v", h.IntN(40))
}

// lease returns mostly one that may exist.
func (h *history) lease() kv.LeaseID {
	if len(h.leases) > 0 && h.IntN(8) > 0 {
		return h.leases[h.IntN(len(h.leases))]
	}
	return kv.LeaseID(1 + h.IntN(9))
}

func (h *history) put() kv.Op {
	op := kv.Op{Kind: kv.OpPut, Key: h.key(), Prev: h.IntN(4) == 0}
	if op.KeepValue = h.IntN(6) == 0; !op.KeepValue {
		op.Value = h.value()
	}
	switch h.IntN(8) {
	case 0:
		op.TTL = time.Duration(1+h.IntN(100)) * time.Second
	case 1, 2:
		op.Lease = h.lease()
	case 3:
		op.KeepLease = true
	case 4:
		op.TTL, op.Lease = time.Second, kv.LeaseID(h.IntN(2))
	}
	return op
}

func (h *history) cond() kv.Cond {
	c := kv.Cond{Target: kv.Target(h.IntN(5)), Is: kv.Relation(h.IntN(4))}
	c.Key, c.End = h.span()
	if c.Target == kv.TargetValue {
		c.Value = h.value()
		return c
	}
	for range 1 + h.IntN(2)*h.IntN(3) {
		c.Numbers = append(c.Numbers, h.Uint64N(uint64(h.m.revision)+2))
	}
	return c
}

func (h *history) txn(depth int) *kv.Txn {
	t := &kv.Txn{Then: h.ops(depth), Else: h.ops(depth)}
	for range h.IntN(3) {
		t.If = append(t.If, h.cond())
	}
	return t
}

func (h *history) ops(depth int) (ops []kv.Op) {
	n := h.IntN(5)
	if h.size == kv.MaxValue {
		n = h.IntN(9) // as many as a transaction has room for
	}
	written := map[string]bool{}
	for range n {
		op := h.put()
		for written[op.Key] {
			op = h.put()
		}
		switch k, end := h.span(); h.IntN(10) {
		case 0, 1:
			op = kv.Op{Kind: kv.OpDelete, Key: k, End: end, Prev: h.IntN(3) == 0}
		case 2, 3:
			op = kv.Op{Kind: kv.OpRange, Key: k, End: end, Limit: h.IntN(5)}
		case 4:
			if depth < 4 {
				op = kv.Op{Kind: kv.OpTxn, Txn: h.txn(depth + 1)}
			}
		}
		if op.Kind == kv.OpPut || op.Kind == kv.OpDelete && op.End == "" {
			if written[op.Key] {
				continue // it would be refused
			}
			written[op.Key] = true
		}
		ops = append(ops, op)
	}
	return ops
}

// request returns the next one: mostly a transaction on keys.
func (h *history) request() *kv.Txn {
	t := &kv.Txn{}
	switch n := h.IntN(60); {
	case n >= 50 && h.restores:
		t = h.restore()
	case n < 3:
		t.Then = []kv.Op{{Kind: kv.OpGrant, Lease: kv.LeaseID(h.IntN(10)), TTL: time.Duration(1+h.IntN(1000)) * time.Second}}
	case n < 6:
		t.Then = []kv.Op{{Kind: kv.OpRevoke, Lease: h.lease()}}
	case n < 9 || n < 20 && h.keys == manyKeys:
		h.m.KeepDeletions([]int{0, 500, 2000, 4000, 8000, MaxDeletions}[h.IntN(6)])
		t.Then = []kv.Op{{Kind: kv.OpCompact, At: h.m.revision + 2 - min(h.m.revision+1, kv.Revision(h.IntN(100))), Auto: h.IntN(4) > 0}}
	case n < 30 && h.size == kv.MaxValue:
		t.Then = []kv.Op{{Kind: kv.OpPut, Key: h.key(), Value: h.value()}}
	case n < 40 && h.size == kv.MaxValue:
		for _, e := range contents(&h.m.state) { // a small request with a large record
			t.Then = append(t.Then, kv.Op{Kind: kv.OpPut, Key: e.Key, KeepValue: true})
		}
		t.Then = t.Then[:h.IntN(len(t.Then)+1)]
	default:
		t = h.txn(1)
	}
	if n := h.IntN(5); n == 0 {
		t.ID = kv.ID{Key: fmt.Sprint("key", h.m.position.Seq)}
	} else if n > 1 {
		if h.serial++; h.serial == 1 || h.IntN(60) == 0 {
			h.birth, h.serial = h.m.position.Seq, 1
		}
		t.ID = kv.ID{Session: kv.SessionID{1, byte(h.birth >> 8), byte(h.birth)}, Birth: h.birth, Serial: h.serial, Lowest: h.serial - min(h.serial-1, uint64(h.IntN(40)))}
	}
	return t
}

func (h *history) step() {
	pos := at(h.epoch, h.m.position.Seq+1)
	h.now += h.Int64N(int64(20 * time.Second))
	if pos.Seq == 1 || h.IntN(150) == 0 || h.restores && h.IntN(50) == 0 {
		h.begin(pos)
		return
	}
	if pos.Seq == 2 && h.profile != nil {
		require.NoError(h, h.m.ApplyProfile(pos, h.profile))
		require.NoError(h, h.other.ApplyProfile(pos, h.profile))
		h.remember()
		return
	}
	txn := h.request()
	if txn.Check() != nil {
		return
	}
	from, bytes := h.m.past.from, h.m.bytes
	v, payload, err := h.m.Execute(txn, pos, h.now, nil)
	require.NoError(h, err)
	require.LessOrEqual(h, len(payload), kv.MaxTxn+256, "a record has room for that much")
	if limit := h.m.limit; limit > 0 {
		require.LessOrEqual(h, h.m.bytes, max(limit, bytes))
	}
	h.travel(&v)
	if v.Recorded {
		require.NoError(h, h.other.ApplyTxn(pos, payload))
	} else {
		require.Empty(h, payload)
	}
	for _, l := range v.Granted {
		h.leases = append(h.leases, l.ID)
	}
	if v.Swapped {
		h.swapped()
	} else if h.m.past.from > from && !txn.Then[0].Auto {
		h.asked = h.m.past.from
	}
	h.remember()
	if !txn.ID.IsZero() && v.Recorded {
		again, _, err := h.other.Execute(txn, pos, h.now, nil)
		require.NoError(h, err)
		require.True(h, again.Repeated)
		require.Equal(h, problem.CodeOf(v.Err), problem.CodeOf(again.Err))
		require.Equal(h, v.Revision, again.Revision)
		if !again.Outcome.Cut {
			require.Equal(h, v.Outcome, again.Outcome)
		}
	}
	for range 3 {
		h.read()
		h.watch()
	}
	if h.IntN(25) == 0 {
		h.replicate()
	}
}

// travel sees that the answer can be sent, and takes no more than it says.
func (h *history) travel(v *Verdict) {
	text := kv.AppendOutcome(nil, &v.Outcome)
	require.LessOrEqual(h, len(text), v.Outcome.Size())
	require.Less(h, len(text), 2*MaxRead, "an answer has room for that much")
	d := kv.NewDecoder(string(text))
	require.Equal(h, v.Outcome, d.Outcome())
	require.NoError(h, d.End())
}

// begin begins an epoch, sometimes after acknowledged writes may have been lost.
func (h *history) begin(pos protocol.Position) {
	h.epoch++
	pos.Epoch = h.epoch
	var payload []byte
	if h.IntN(2) == 0 {
		payload = AppendFork(nil, h.m.revision-min(h.m.revision-1, kv.Revision(h.IntN(5))))
	}
	require.NoError(h, h.m.ApplyEpochStart(pos, payload))
	require.NoError(h, h.other.ApplyEpochStart(pos, payload))
	if payload != nil {
		h.was, h.log, h.lost = []moment{{h.m.revision, contents(&h.m.state)}}, nil, h.m.revision
	}
}

// remember adds what the last request has changed.
func (h *history) remember() {
	last := h.was[len(h.was)-1].revision
	if h.m.revision == last {
		return
	}
	require.Equal(h, last+1, h.m.revision)
	h.was = append(h.was, moment{h.m.revision, contents(&h.m.state)})
	h.m.past.ascend(func(c change) bool {
		if c.revision() > last {
			h.log = append(h.log, c)
		}
		return true
	})
}

// replicate compares the replicas, and puts one from a snapshot in the place of the second.
func (h *history) replicate() {
	require.True(h, h.kept == nil || bytes.Equal(h.keptText, encode(h, h.kept)), "an earlier state has other bytes now")
	h.kept = h.m.View()
	text := encode(h, h.kept)
	h.keptText = text
	require.True(h, bytes.Equal(text, encode(h, h.other.View())), "the other replica differs")
	third, err := DecodeMap(bytes.NewReader(text))
	require.NoError(h, err)
	requireSame(h, h.m.View(), third.View())
	require.Equal(h, h.leasesOf(&h.m.state), h.leasesOf(&third.state))
	third.ids.limits = h.m.ids.limits
	h.other = third
	if h.IntN(3) == 0 {
		h.m = h.m.View().Map(h.m.limit)
	}
}

// leasesOf describes the leases with their keys.
func (h *history) leasesOf(s *state) string {
	var b strings.Builder
	keys := map[string]kv.LeaseID{}
	s.Leases(func(id kv.LeaseID, ttl time.Duration, final bool) bool {
		l, _ := s.leases.get(id)
		k, _ := s.Lease(id, true)
		require.True(h, !l.single || len(k.Keys) > 0, "a lease for one key outlives it")
		for _, key := range k.Keys {
			keys[key] = id
		}
		fmt.Fprintln(&b, id, ttl, final, l.single, k.Keys)
		return true
	})
	for _, e := range contents(s) {
		require.Equal(h, e.Lease, keys[e.Key], "the key %s outlives its lease", e.Key)
		delete(keys, e.Key)
	}
	require.Empty(h, keys)
	return b.String()
}

// read compares a page of a revision with what was there.
func (h *history) read() {
	was := h.was[h.IntN(len(h.was))]
	r := &kv.RangeRequest{At: was.revision, Limit: h.IntN(4) * h.IntN(30)}
	r.Key, r.End = h.span()
	if r.Check() != nil {
		return
	}
	res, err := h.m.View().Range(r)
	if was.revision < h.m.past.from {
		require.Equal(h, problem.Compacted, problem.CodeOf(err))
		return
	}
	require.NoError(h, err)
	var want []kv.Entry
	count := 0
	for _, e := range was.entries {
		if kv.Covers(r.Key, r.End, e.Key) {
			if count++; r.Limit == 0 || count <= r.Limit {
				want = append(want, e)
			}
		}
	}
	got := read(h.T, res)
	require.Equal(h, []any{want, count, count > len(want)}, []any{got, res.Count, res.More}, "%+v", r)
}

// watch compares the events after a revision with the changes that were made.
func (h *history) watch() {
	w := &kv.WatchRequest{After: h.was[h.IntN(len(h.was))].revision, Before: h.IntN(2) == 0, Resumed: h.IntN(2) == 0}
	w.Key, w.End = h.span()
	if w.Check() != nil {
		return
	}
	var want []kv.Event
	missed := false
	for _, c := range h.log {
		if c.revision() <= w.After || !kv.Covers(w.Key, w.End, c.now.key()) {
			continue
		}
		missed = missed || c.revision() < h.m.past.from
		if len(want) == 0 || want[len(want)-1].Revision != c.revision() {
			want = append(want, kv.Event{Revision: c.revision()})
		}
		e := &want[len(want)-1]
		if e.Entries = append(e.Entries, c.now.entry()); !w.Before {
			continue
		}
		before := c.before.entry()
		if before != nil && before.Mod == c.revision() { // the transaction has changed it twice
			before = e.Before[slices.IndexFunc(e.Entries, func(e *kv.Entry) bool { return e.Key == c.now.key() })]
		}
		e.Before = append(e.Before, before)
	}
	v := h.m.View()
	begin, err := v.Resume(w, w.After)
	if missed || w.After+1 < h.lost || w.After+1 < h.asked && !w.Resumed {
		require.Equal(h, problem.Compacted, problem.CodeOf(err), "from %s, lost %s, history from %s", w.After, h.lost, h.m.past.from)
		return
	}
	if err != nil {
		require.Less(h, w.After+1, h.m.past.deleted.since, "nothing of the range was missed")
		return
	}
	from := *w
	from.After = begin
	got := watched(h, v, from, 1+h.IntN(3))
	require.Equal(h, slices.Clip(want), slices.Clip(got))
}

// restore returns a step of a restore. Most fit the stage. Some are out of turn, or have a wrong byte.
func (h *history) restore() *kv.Txn {
	r := kv.Restore{Step: kv.StepBegin, ID: 1 + h.Uint64N(2), Replace: h.IntN(8) > 0}
	r.Revision = []kv.Revision{9, h.m.revision, epochRevision(h.epoch), math.MaxUint64}[h.IntN(4)]
	if g := h.m.stage; g != nil && h.IntN(10) > 0 {
		r.ID, r.Entries = g.ID, h.savedKeys(g)
		r.Step = []kv.Step{kv.StepAdd, kv.StepAdd, kv.StepSwap, kv.Step(h.IntN(7))}[h.IntN(4)]
		if g.Swapped && h.IntN(3) == 0 {
			r.Step = kv.StepRelease
		}
	}
	op := r.Op()
	if b := []byte(op.Value); h.IntN(8) == 0 {
		b[h.IntN(min(len(b), 60))] = byte(h.Uint32())
		op.Value = string(b)
	}
	if h.IntN(8) == 0 {
		op.Key, op.Lease, op.TTL, op.Prev = h.key(), h.lease(), time.Second, true
		return &kv.Txn{If: []kv.Cond{h.cond()}, Then: h.ops(1), Else: []kv.Op{op}}
	}
	return do(op)
}

func (h *history) savedKeys(g *stage) (all []kv.Saved) {
	for range h.IntN(h.keys) {
		e := kv.Saved{Entry: kv.Entry{Key: h.key(), Value: h.value(), Version: []uint64{1, 2, math.MaxInt64}[h.IntN(3)]}}
		e.Mod = max(1, g.saved>>(h.IntN(3)*h.IntN(30)))
		e.Create = max(1, e.Mod>>h.IntN(3))
		if h.IntN(3) == 0 {
			e.Lease, e.TTL = h.lease(), []time.Duration{kv.MinTTL, kv.MaxTTL}[h.IntN(2)]
		}
		if e.Key > g.last() {
			all = append(all, e)
		}
	}
	slices.SortFunc(all, func(a, b kv.Saved) int { return cmp.Compare(a.Key, b.Key) })
	return slices.CompactFunc(all, func(a, b kv.Saved) bool { return a.Key == b.Key })
}

// swapped checks a swap, and begins the naive copy anew.
func (h *history) swapped() {
	before, now := h.was[len(h.was)-1], moment{h.m.revision, contents(&h.m.state)}
	require.Greater(h, now.revision, before.revision)
	require.Less(h, now.revision, epochRevision(h.epoch+1), "a forced takeover goes on above it")
	for _, e := range now.entries {
		require.Greater(h, e.Mod, before.revision)
		require.Less(h, e.Mod, now.revision, "a watch can begin with this revision, and would miss the key")
	}
	if g := h.m.stage; g != nil {
		require.Equal(h, before.entries, contents(&state{content: g.content}))
	}
	h.was, h.log, h.lost = []moment{before, now}, nil, now.revision
	h.replicate()
}
