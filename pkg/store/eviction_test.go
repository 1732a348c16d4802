package store

import (
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
)

const (
	db1     = "understudy-redis/db1/"
	firstID = "0000000000000001"
	batchID = firstID + "/00000000000000ba"
)

func declare(database int, limit int64) kv.Op {
	return put(redisformat.CacheKey(database), strconv.FormatInt(limit, 10))
}

// rootValue returns a value that owns the pages of a collection, as a root or as a guard.
func rootValue(id byte) string { return redisformat.Marker + string([]byte{7: id}) + "contents" }

// evict executes one round of evictions, also on a standby, and returns the keys of the entries that are gone.
func evict(t *testing.T, m *Map, budget EvictionBudget) (gone []string) {
	t.Helper()
	evictions := m.Evictions(budget)
	if len(evictions) == 0 {
		return nil
	}

	before, standby := contents(&m.state), m.ReadView().Map()
	for _, e := range evictions {
		pos := at(m.position.Epoch, m.position.Seq+1)
		eval, record, err := m.Execute(newTxn(e.Ops...), pos, int64(pos.Seq), nil)
		require.NoError(t, err)
		require.True(t, eval.Changed, "the writer would spin: %v", eval.Err)
		require.NoError(t, standby.ApplyTxn(pos, record))
	}
	require.Equal(t, m.Caches(), standby.Caches())

	for _, e := range before {
		if _, ok := m.get(e.Key); !ok {
			gone = append(gone, e.Key)
		}
	}
	return gone
}

// newCache returns a map whose cache has n keys of 100 bytes each.
func newCache(t *testing.T, n int, limit int64) *Map {
	t.Helper()
	ops := []kv.Op{declare(1, limit)}
	for i := range n {
		key := fmt.Sprintf("%skey/%04d", db1, i)
		ops = append(ops, put(key, strings.Repeat("x", 100-entryOverhead-len(key))))
	}

	m := NewMap()
	write(t, m, ops...)
	return m
}

func TestCacheEntryBytes_ExcludesDeadlines(t *testing.T) {
	p := newClockedPair(t)
	m := p.primary
	p.execute(newTxn(declare(1, 1000)))
	uncached := m.Bytes()

	p.execute(newTxn(putFor(db1+"key/a", time.Hour), putFor(db1+"key/b", time.Hour)))
	p.execute(newTxn(put(db1+"key/b", "no longer expires")))
	require.Equal(t, m.Bytes()-uncached, m.CacheEntryBytes())
	require.Equal(t, m.CacheBytes()-deadlineCost, m.CacheEntryBytes())
}

func TestEvictions_StartAboveLimit(t *testing.T) {
	for limit, want := range map[int64]int{301: 0, 300: 0, 299: 1} {
		require.Len(t, evict(t, newCache(t, 3, limit), EvictionBudget{}), want, limit)
	}
}

func TestEvictions_LeaveQuarterOfFreeMemory(t *testing.T) {
	for free, want := range map[int64]int{401: 0, 400: 0, 399: 1, 0: 3, -1: 3} {
		m := newCache(t, 3, 1<<30)
		require.Len(t, evict(t, m, EvictionBudget{Capacity: m.Footprint() - 300 + free}), want, free)
	}
}

func TestEvictions_ObeyBudget(t *testing.T) {
	for budget, want := range map[EvictionBudget]int{
		{Paused: true}:             0,
		{Paused: true, Added: 200}: 2,
		{Paused: true, Added: 201}: 3,
		{}:                         MaxExpiredKeys,
		{Added: 150_000}:           1500,
	} {
		require.Len(t, evict(t, newCache(t, 2000, 1), budget), want, budget)
	}
}

// The cache has the keys a, b and c, written in that order, and b has a page. It then exceeds its limit by a byte.
func TestEvictions_ChooseVictim(t *testing.T) {
	const (
		a, b, c     = db1 + "key/a", db1 + "key/b", db1 + "key/c"
		owner, page = db1 + "owner/" + firstID, db1 + "page/" + firstID + "/0"

		guard, batchOwner, batchPage = db1 + "guard/" + batchID, db1 + "owner/" + batchID, db1 + "page/" + batchID + "0"
	)
	staged := func(ops ...kv.Op) []kv.Op {
		return append([]kv.Op{put(guard, rootValue(1)), put(batchOwner, guard), put(batchPage, "")}, ops...)
	}

	for name, test := range map[string]struct {
		ops  []kv.Op
		want []string
	}{
		"oldest":              {nil, []string{a}},
		"collection":          {[]kv.Op{put(a, "")}, []string{b, owner, page}},
		"deleted root":        {[]kv.Op{del(b)}, []string{owner, page}},
		"overwritten root":    {[]kv.Op{put(b, rootValue(2))}, []string{owner, page}},
		"renamed root":        {[]kv.Op{del(b), put(c, rootValue(1)), put(owner, c)}, []string{a}},
		"copied root":         {[]kv.Op{del(c), put(a, rootValue(1)), put(b, rootValue(1))}, []string{a}},
		"malformed owner":     {[]kv.Op{put(db1+"owner/0", db1+"key/missing")}, []string{a}},
		"oversized owner":     {[]kv.Op{put(owner, b+strings.Repeat("x", kv.MaxKey))}, []string{a}},
		"staged":              {staged(del(a)), []string{c}},
		"staged without root": {staged(del(b)), []string{a}},
		"abandoned stage":     {staged(del(guard)), []string{batchOwner, batchPage}},
	} {
		t.Run(name, func(t *testing.T) {
			m := newCache(t, 0, 1<<30)
			for _, op := range append([]kv.Op{put(a, ""), put(b, rootValue(1)), put(owner, b), put(page, ""), put(c, "")},
				test.ops...) {
				write(t, m, op)
			}

			write(t, m, declare(1, m.CacheBytes()-1))
			require.Equal(t, test.want, evict(t, m, EvictionBudget{}))
		})
	}
}

func TestEvictions_SkipReadOnlyKeys(t *testing.T) {
	m := newCache(t, 2, 1)
	require.NoError(t, m.ApplyProfile(at(1, 2), fmt.Appendf(nil, `{"initial":{%q:""},"read_only":[%[1]q]}`, db1+"key/0000")))

	require.Equal(t, []string{db1 + "key/0001"}, evict(t, m, EvictionBudget{}))
	require.Empty(t, m.Evictions(EvictionBudget{}))
}

// The profile does not list the key that marks an eviction.
func TestEvictions_PassProfileThatRejectsOtherKeys(t *testing.T) {
	m := newCache(t, 1, 1)
	require.NoError(t, m.ApplyProfile(at(1, 2), fmt.Appendf(nil, `{"initial":{%q:""},"other_keys":"refuse"}`, db1+"key/0000")))

	require.Equal(t, []string{db1 + "key/0000"}, evict(t, m, EvictionBudget{}))
}

func TestEvictions_FollowRestoredDeclarations(t *testing.T) {
	const restored = "understudy-redis/db2/key/a"
	limit := backupEntry(redisformat.CacheKey(2), 0)
	limit.Value = "1"

	m := newCache(t, 3, 1)
	write(t, m, restoreStep(kv.StepBegin))
	write(t, m, restoreStep(kv.StepAdd, limit, backupEntry(db1+"key/a", 0)))
	m = reload(t, m)
	write(t, m, restoreStep(kv.StepAdd, backupEntry(restored, 0)))
	write(t, m, restoreStep(kv.StepSwap))

	require.Equal(t, []string{restored}, evict(t, m, EvictionBudget{}))
}

// randomCacheOp returns a write that an HTTP client could send to the keys of the Redis layer.
func randomCacheOp(r *rand.Rand) kv.Op {
	pick := func(from ...string) string { return from[r.IntN(len(from))] }
	randomFolder := func() string { return "understudy-redis/db" + pick("1", "1", "1", "0", "10", "01", "16") + "/" }
	folder, scope := randomFolder(), pick(firstID, firstID, batchID, "0000000000000002", "0", "", "\xff", "../../db0/")
	value := pick(rootValue(1), rootValue(1), rootValue(2), redisformat.Marker, "text")

	ops := []kv.Op{
		put(redisformat.CachePrefix+pick("1", "1", "10", "0", "01", "16", "1/"), pick("1", "500", "500", "0", "-1", "1k", "")),
		put(pick("session", "understudy-redis/db1", "understudy-redis/db10"), value),
		put(folder+"key/"+pick("a", "b"), value),
		put(folder+"guard/"+scope, value),
		put(folder+"page/"+scope+"/0", value),
		put(folder+"owner/"+scope, pick(folder+"key/a", randomFolder()+"key/b", folder+"guard/"+scope, "session", "")),
	}
	op := ops[r.IntN(len(ops))]

	switch r.IntN(8) {
	case 0, 1:
		return del(op.Key)
	case 2:
		op.TTL = time.Hour
	}
	return op
}

// modelCaches derives the caches and their entries without the index or the parser. It knows which of the declarations
// of randomCacheOp are valid.
func modelCaches(m *Map) (usage []CacheUsage, evictable []string) {
	for _, database := range []int{1, 10} {
		p, ok := m.get(redisformat.CacheKey(database))
		if !ok {
			continue
		}
		c := CacheUsage{Database: database, Limit: map[string]int64{"1": 1, "500": 500}[p.unpack().Value]}
		if c.Limit == 0 {
			continue
		}

		folder := fmt.Sprintf("understudy-redis/db%d/", database)
		for _, entry := range m.tree.Items() {
			if strings.HasPrefix(entry.key(), folder) {
				evictable = append(evictable, entry.key())
				c.Bytes += entry.footprint()
			}
			if strings.HasPrefix(entry.key(), folder+"key/") {
				c.Keys++
			}
		}
		usage = append(usage, c)
	}
	return usage, evictable
}

// Limits, roots, guards and owner records are forged at random, between forced failovers and rollbacks.
func TestEvictions_StayWithinDeclaredDatabases(t *testing.T) {
	evicted := 0
	for seed := range uint64(30) {
		r, m := rand.New(rand.NewPCG(seed, 0)), NewMap()
		for range 30 {
			before := m.ReadView()
			for range 10 {
				write(t, m, randomCacheOp(r))
			}
			switch r.IntN(8) {
			case 0:
				pos := at(m.position.Epoch+1, m.position.Seq+1)
				require.NoError(t, m.ApplyEpochStart(pos, AppendFork(nil, before.Revision())))
			case 1:
				m = before.Map()
			}

			// The maintained index agrees with the model, and with one that is built from a snapshot.
			budget := EvictionBudget{Capacity: r.Int64N(3) * 3000}
			usage, evictable := modelCaches(m)
			require.Equal(t, usage, m.Caches(), "seed %d", seed)
			require.Equal(t, reload(t, m).Evictions(budget), m.Evictions(budget), "seed %d", seed)

			for _, key := range evict(t, m, budget) {
				require.True(t, slices.Contains(evictable, key), "seed %d evicted %q", seed, key)
				evicted++
			}
		}
	}
	require.Greater(t, evicted, 100)
}

func TestFullMap_AcceptsCacheDeclarationAndLock(t *testing.T) {
	reject := func(_, _ int64) error { return problem.Errorf(problem.OutOfMemory, "full") }
	for name, fill := range map[string]func(*Map){
		"max-bytes": func(m *Map) { m.LimitBytes(1, "--max-bytes") },
		"budget":    func(m *Map) { m.SetQuota(Quota{Bytes: 1, Reject: reject}) },
	} {
		t.Run(name, func(t *testing.T) {
			m := NewMap()
			fill(m)
			for _, ops := range [][]kv.Op{
				{declare(1, 1000), put("other", "v")},
				{declare(0, 1000)},
				{put(redisformat.CacheKey(1), strings.Repeat("0", 19)+"1")},
			} {
				require.Equal(t, problem.OutOfMemory, problem.CodeOf(execute(t, m, newTxn(ops...)).Err))
			}

			write(t, m, declare(1, math.MaxInt64))
			require.Len(t, m.Caches(), 1)
			write(t, m, put(redisformat.LockKey, ""))

			for _, key := range []string{redisformat.CacheKey(1), redisformat.LockKey} {
				exchange := newTxn(kv.Op{Kind: kv.OpDelete, Key: key}, put("k", "v"))
				require.Equal(t, problem.OutOfMemory, problem.CodeOf(execute(t, m, exchange).Err))
			}
		})
	}
}
