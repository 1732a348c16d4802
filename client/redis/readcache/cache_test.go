package readcache

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/memshm"
	"understudy.example/pkg/transport/invalidation"
)

const (
	ms       = time.Millisecond
	start    = time.Second // the uptime, and also the expiry clock
	maxBytes = 32 << 20
)

// fixture is a cache with a fake node, at which all keys have the same value. It runs no goroutines.
type fixture struct {
	kv.Service
	t      *testing.T
	cache  *Cache
	table  *invalidation.Table
	uptime time.Duration

	header   kv.Header
	value    string
	deadline kv.Instant
	onRead   func() error
}

func newFixture(t *testing.T) *fixture {
	f := &fixture{t: t, uptime: start, header: kv.Header{Node: "app1", Revision: 5, Seq: 9}, value: "v"}
	f.onRead = func() error { return nil }
	f.cache = New(Options{
		Service: f,
		FindTable: func(context.Context, invalidation.Request) (invalidation.Address, error) {
			return f.table.Address(), nil
		},
		SharedMemory: new(memshm.Memory),
		Uptime:       func() time.Duration { return f.uptime },
		MaxBytes:     maxBytes,
	})
	require.NoError(t, f.restartNode())
	return f
}

func (f *fixture) restartNode() (err error) {
	f.table, err = invalidation.Create(f.cache.options.SharedMemory, "app1")
	require.NoError(f.t, err)
	f.validFor(time.Hour)
	return f.cache.sync(f.t.Context(), "")
}

func (f *fixture) validFor(d time.Duration) {
	f.table.Publish(invalidation.State{ValidUntil: f.uptime + d, Revision: f.header.Revision})
}

func (f *fixture) Txn(_ context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	res := &kv.TxnResult{Header: f.header, Succeeded: true}
	for _, op := range t.Then {
		result := kv.OpResult{Expiry: kv.Expiry{Deadline: f.deadline, Now: kv.Instant(f.uptime / ms)}}
		if f.value != "" {
			result.Count = 1
			result.Entries = []*kv.Entry{{Key: op.Key, Value: f.value, Mod: 2}}
		}
		res.Ops = append(res.Ops, result)
	}
	return res, f.onRead()
}

func get(keys ...string) *kv.Txn {
	t := &kv.Txn{AllowReadLease: true}
	for _, key := range keys {
		t.Then = append(t.Then, kv.Op{Kind: kv.OpRange, Key: key, Precise: true})
	}
	return t
}

func (f *fixture) read(keys ...string) { _, _ = f.cache.Txn(f.t.Context(), get(keys...)) }

func (f *fixture) hits(keys ...string) bool { return f.cache.Lookup(get(keys...)) != nil }

func TestLookup_EqualsNodesResult(t *testing.T) {
	f := newFixture(t)
	for _, f.value = range []string{"", "v", "v", "w", ""} {
		f.deadline += 5000
		f.read("a", "b")
		f.uptime += 3 * ms

		want, _ := f.Txn(t.Context(), get("b", "a", "b"))
		require.Equal(t, want.Outcome, f.cache.Lookup(get("b", "a", "b")).Outcome)
	}
	require.False(t, f.hits("a", "unread"))
}

func TestLookup_StopsAtEachTimeLimit(t *testing.T) {
	for name, c := range map[string]struct {
		prepare func(*fixture)
		limit   time.Duration
	}{
		"read lease": {func(f *fixture) { f.validFor(7 * ms) }, 7 * ms},
		"deadline":   {func(f *fixture) { f.deadline = kv.Instant(0).Add(start + 25*ms) }, 5 * ms},
		"login":      {func(*fixture) {}, 12 * ms},
	} {
		f := newFixture(t)
		c.prepare(f)
		f.read("k")

		f.uptime += ms
		f.onRead = func() error { return errors.New("the user was removed") }
		f.read("other")

		for _, offset := range []time.Duration{-1, 0, 1} {
			f.uptime = start + c.limit + offset
			require.Equal(t, offset < 0, f.hits("k"), "%s %v", name, offset)
		}
	}
}

func TestRenew_SavesReadingLargeValueAfterPause(t *testing.T) {
	large := strings.Repeat("x", minRenewedBytes)
	slowRead := func(f *fixture) {
		f.onRead = func() error {
			f.uptime += maxUnconfirmed + ms
			return nil
		}
		f.read("other")
	}

	for name, c := range map[string]struct {
		value string
		event func(*fixture)
		reads int
	}{
		"unchanged": {large, func(*fixture) {}, 1},
		"small":     {"v", func(*fixture) {}, 0},
		"changed":   {large, func(f *fixture) { f.table.Invalidate("k", f.header.Seq+1) }, 0},
		"slow link": {large, slowRead, 0},
	} {
		f := newFixture(t)
		f.value = c.value
		f.read("k")
		c.event(f)
		f.uptime += time.Second
		require.False(t, f.hits("k"), name)

		reads := 0
		f.onRead = func() error {
			reads++
			return nil
		}
		require.Equal(t, c.reads == 1, f.cache.Renew(get("k")), name)
		require.Equal(t, c.reads == 1, f.hits("k"), name)
		require.Equal(t, c.reads, reads, name)
	}
}

func TestLookup_MissesAfterEvent(t *testing.T) {
	for name, event := range map[string]func(*fixture){
		"one key changes": func(f *fixture) { f.table.Invalidate("b", f.header.Seq+1) },
		"all keys change": func(f *fixture) { f.table.Invalidate("", f.header.Seq+1) },
		"withdrawal":      func(f *fixture) { f.table.Publish(invalidation.State{}) },
		"new table": func(f *fixture) {
			require.NoError(t, f.restartNode())
			f.read("other")
		},
		"unpublished revision": func(f *fixture) {
			f.header.Revision++
			f.read("b")
		},
	} {
		f := newFixture(t)
		f.read("a", "b")
		f.table.Invalidate("b", f.header.Seq)
		require.NoError(t, f.cache.sync(t.Context(), ""))
		require.True(t, f.hits("a", "b"))

		event(f)
		require.False(t, f.hits("a", "b"), name)
	}
}

func TestLookup_UsesOnlyResultsOfTablesReplica(t *testing.T) {
	f := newFixture(t)
	f.onRead = f.restartNode
	f.read("previous process")
	f.onRead = func() error { return nil }

	f.header.Node = "app2"
	f.read("other node")
	f.header.Node = "app1"

	otherMap := get("k")
	otherMap.Map++
	_, _ = f.cache.Txn(t.Context(), otherMap)

	f.read("confirms the login")
	require.False(t, f.hits("previous process") || f.hits("other node") || f.hits("k"))
	f.read("k")
	require.Nil(t, f.cache.Lookup(otherMap))
}

func TestLookup_SchedulesRenewal(t *testing.T) {
	f := newFixture(t)
	f.read("k")
	f.uptime += renewalInterval - 1
	require.True(t, f.hits("k"))
	require.Empty(t, f.cache.renewalDue)

	f.uptime++
	require.True(t, f.hits("k"))
	require.Len(t, f.cache.renewalDue, 1)
}

func TestIsCacheable_RejectsOtherReads(t *testing.T) {
	for name, change := range map[string]func(*kv.Txn){
		"strict":      func(t *kv.Txn) { t.AllowReadLease = false },
		"condition":   func(t *kv.Txn) { t.If = []kv.Cond{kv.Exists("k")} },
		"range":       func(t *kv.Txn) { t.Then[1].End = "z" },
		"no deadline": func(t *kv.Txn) { t.Then[1].Precise = false },
	} {
		txn := get("a", "b")
		change(txn)
		require.False(t, IsCacheable(txn), name)
	}
}

func TestEntries_LimitSizes(t *testing.T) {
	const largest = maxBytes / minEntries
	f := newFixture(t)
	for _, size := range []int{largest - 1, largest + 1, largest} {
		f.value = strings.Repeat("v", ((size-entryOverhead)*4+4)/5-1)
		f.read("k")
		require.Equal(t, size <= largest, f.hits("k"))
	}

	fullResponse := slices.Repeat([]string{"k"}, kv.MaxRead/largest)
	require.True(t, f.hits(fullResponse...))
	require.False(t, f.hits(append(fullResponse, "k")...))

	for i := range minEntries {
		require.EqualValues(t, (i+1)*largest, f.cache.current.Load().entries.bytes)
		key := fmt.Sprintf("%x", i)
		f.read(key, key)
	}
	require.False(t, f.hits("k"))
	require.True(t, f.hits("0", "f"))
}

func TestEntries_IgnoreReadsThatNeverRepeat(t *testing.T) {
	f := newFixture(t)
	for i := range 2 * doorkeeperKeys {
		f.read(fmt.Sprint(i))
	}
	require.True(t, f.hits(fmt.Sprint(eagerEntries-1)))
	require.Less(t, f.cache.current.Load().entries.lru.Len(), eagerEntries+2*doorkeeperKeys/20)

	// Keys that collide must not keep each other out, because one of them would make the whole MGET miss.
	var repeated []string
	for i := range 2000 {
		repeated = append(repeated, fmt.Sprint("repeated", i))
	}
	f.read(repeated...)
	f.read(repeated...)
	require.True(t, f.hits(repeated...))
}

func TestSync_KeepsEntriesAfterTimeout(t *testing.T) {
	for err, isKept := range map[error]bool{context.DeadlineExceeded: true, problem.Errorf(problem.NotPrimary, "no pair"): false} {
		f := newFixture(t)
		f.read("k")
		f.cache.options.FindTable = func(context.Context, invalidation.Request) (invalidation.Address, error) {
			return invalidation.Address{}, err
		}

		require.Equal(t, isKept, f.cache.sync(t.Context(), "") == nil)
		require.Equal(t, isKept, f.hits("k"))
	}
}
