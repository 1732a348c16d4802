package backup

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/testkit/fakemap"
	"understudy.example/pkg/transport/wire"
)

// partialFixture restores the prefix "a/" of the map "saved" into live, and records the puts.
type partialFixture struct {
	PartialRestore
	live        *fakemap.Map
	puts        []kv.Op
	records     []wire.PartialRestore
	beforeWrite func() error
}

func newPartialFixture() *partialFixture {
	f := &partialFixture{live: fakemap.New("app1"), beforeWrite: func() error { return nil }}
	f.PartialRestore = PartialRestore{Map: "live", From: "saved", Selection: prefix("a/"), Progress: func(string, string, int, int) {}}
	f.Record = func(_ context.Context, r wire.PartialRestore) error {
		f.records = append(f.records, r)
		return nil
	}
	f.Txn = func(ctx context.Context, t kv.Txn) (*kv.TxnResult, error) {
		if t.Writes() {
			if err := errors.Join(t.Check(), f.beforeWrite()); err != nil {
				return nil, err
			}
			f.puts = append(f.puts, t.Then...)
		}
		return f.live.Txn(ctx, &t)
	}
	return f
}

func prefix(text string) Selection { return Selection{Names: []Name{{Text: text, IsPrefix: true}}} }

func opener(text []byte) func() (io.ReadCloser, error) {
	return func() (io.ReadCloser, error) { return io.NopCloser(bytes.NewReader(text)), nil }
}

func (f *partialFixture) run(t *testing.T, entries ...entry) (Result, error) {
	t.Helper()
	other := []entry{backupEntry("a/other", "")}
	text, err := write(header{Maps: []string{"other", "saved"}}, map[string][]entry{"other": other, "saved": entries})
	require.NoError(t, err)

	checked, err := Check(bytes.NewReader(text))
	require.NoError(t, err)
	return f.Run(t.Context(), opener(text), checked)
}

func (f *partialFixture) do(t *testing.T, op kv.Op) *kv.TxnResult {
	t.Helper()
	res, err := f.live.Txn(t.Context(), &kv.Txn{Then: []kv.Op{op}})
	require.NoError(t, err)
	return res
}

func (f *partialFixture) set(t *testing.T, key, value string) {
	t.Helper()
	f.do(t, kv.Op{Kind: kv.OpPut, Key: key, Value: value})
}

func (f *partialFixture) state(t *testing.T) map[string]string {
	t.Helper()
	state := map[string]string{}
	for _, e := range f.do(t, kv.Op{Kind: kv.OpRange, Key: "a", End: kv.NoEnd}).Op(0).Entries {
		state[e.Key] = e.Value
	}
	return state
}

func TestPartialRestore_PutsSelectedKeys(t *testing.T) {
	permanent := kv.Op{Kind: kv.OpPut, Key: "a/permanent", Value: "v"}
	expiring := func(key string, ttl time.Duration, precise bool) kv.Op {
		return kv.Op{Kind: kv.OpPut, Key: key, Value: "v", TTL: ttl, Precise: precise}
	}

	for name, c := range map[string]struct {
		ignoreAge bool
		want      []kv.Op
	}{
		"remaining TTL": {want: []kv.Op{permanent, expiring("a/session", 20001*time.Millisecond, true)}},
		"ignore age": {ignoreAge: true, want: []kv.Op{
			expiring("a/expired", 6*time.Second, true), permanent, expiring("a/session", 31*time.Second, true),
		}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := newPartialFixture()
				f.IgnoreAge = c.ignoreAge

				saved := time.Now().Add(-10 * time.Second)
				lock := backupEntry("a/lock", "")
				lock.Lease, lock.TTL = 7, time.Minute
				res, err := f.run(t, backupEntry("a", ""), expiringEntry("a/expired", 5*time.Second, saved), lock,
					backupEntry("a/permanent", "v"), expiringEntry("a/session", 30*time.Second, saved), expiringEntry("b", 0, saved))
				require.NoError(t, err)

				require.Equal(t, c.want, f.puts)
				require.NotZero(t, res.Maps[0].Revision)
				expired := 3 - len(c.want)
				require.Equal(t, []Map{{Name: "live", Keys: len(c.want), Revision: res.Maps[0].Revision, SkippedExpired: expired, SkippedLeased: 1}}, res.Maps)
				require.Len(t, res.Notes, expired)
			})
		})
	}
}

func TestPartialRestore_ReportsPartialWrite(t *testing.T) {
	f := newPartialFixture()
	f.beforeWrite = func() error {
		if len(f.puts) > 0 {
			return problem.Errorf(problem.Overloaded, "busy")
		}
		return nil
	}

	half := strings.Repeat("x", batchBytes/2)
	_, err := f.run(t, backupEntry("a/1", half), backupEntry("a/2", half), backupEntry("a/3", half))
	require.ErrorContains(t, err, "busy. The restore is unfinished, with at least 2 keys written")
	require.Equal(t, problem.Overloaded, problem.CodeOf(err))
}

// The checksums of such a backup are valid, and its keys precede the line that invalidates them.
func TestPartialRestore_RejectsMapThatWasCutShort(t *testing.T) {
	var text bytes.Buffer
	w, err := newWriter(&text, header{Maps: []string{"saved"}})
	require.NoError(t, err)
	require.Error(t, w.writeMap(mapLine{Map: "saved", Revision: 9, Keys: 2}, func(yield func(entry) error) error {
		return yield(backupEntry("a/1", strings.Repeat("x", batchBytes)))
	}))
	require.NoError(t, w.writeMissing(Missing{Map: "saved"}))

	checked, err := Check(bytes.NewReader(text.Bytes()))
	require.ErrorIs(t, err, ErrIncomplete)

	f := newPartialFixture()
	_, err = f.Run(t.Context(), opener(text.Bytes()), checked)
	require.ErrorContains(t, err, "no complete map saved")
	require.Empty(t, f.puts)
}

// A restore omits the contents of caches, even if the file has them.
func TestPartialRestore_OmitsCaches(t *testing.T) {
	f := newPartialFixture()
	f.Selection = prefix("understudy-redis/")

	res, err := f.run(t, backupEntry("understudy-redis/cache/1", "1048576"),
		backupEntry("understudy-redis/db1/key/a", "v"), backupEntry("understudy-redis/db10/key/a", "v"))
	require.NoError(t, err)
	require.Equal(t, []kv.Op{{Kind: kv.OpPut, Key: "understudy-redis/db10/key/a", Value: "v"}}, f.puts)
	require.Equal(t, []int{1}, res.Maps[0].OmittedCaches)
}

func TestPartialRestore_AppliesConflictPolicy(t *testing.T) {
	before := map[string]string{"a/changed": "live", "a/same": "v"}
	for policy, want := range map[ConflictPolicy]struct {
		state  map[string]string
		counts Map
	}{
		RejectConflicts: {state: before},
		OnlyMissing:     {map[string]string{"a/changed": "live", "a/deleted": "v", "a/same": "v"}, Map{Keys: 1, Identical: 1, Kept: 1}},
		Overwrite:       {map[string]string{"a/changed": "v", "a/deleted": "v", "a/same": "v"}, Map{Keys: 2, Identical: 1, Overwritten: 1}},
	} {
		f := newPartialFixture()
		f.Conflicts = policy
		f.set(t, "a/changed", "live")
		f.set(t, "a/same", "v")

		for _, f.DryRun = range []bool{true, false} {
			require.Equal(t, before, f.state(t))
			require.Empty(t, f.records)

			res, err := f.run(t, backupEntry("a/changed", "v"), backupEntry("a/deleted", "v"), backupEntry("a/same", "v"))
			if policy == RejectConflicts {
				require.ErrorContains(t, err, `differ from the backup: 1 ("a/changed"), missing: 1, identical: 1`)
				continue
			}
			require.NoError(t, err)
			res.Maps[0].Name, res.Maps[0].Revision = "", 0
			require.Equal(t, want.counts, res.Maps[0])
		}
		require.Equal(t, want.state, f.state(t))
	}
}

func TestPartialRestore_ComparesTTLs(t *testing.T) {
	for ttl, differs := range map[time.Duration]bool{0: true, time.Minute: true, time.Hour: false} {
		synctest.Test(t, func(t *testing.T) {
			f := newPartialFixture()
			f.do(t, kv.Op{Kind: kv.OpPut, Key: "a/1", Value: "v", TTL: ttl, Precise: ttl > 0})

			_, err := f.run(t, expiringEntry("a/1", time.Hour, time.Now()))
			require.Equal(t, differs, err != nil, "%v: %v", ttl, err)
			require.Empty(t, f.puts)
		})
	}
}

func TestPartialRestore_ComparesLargeLiveValues(t *testing.T) {
	f := newPartialFixture()
	var saved []entry
	for i := range 8 {
		saved = append(saved, backupEntry(fmt.Sprint("a/", i), "v"))
		f.set(t, saved[i].Key, strings.Repeat("x", kv.MaxValue))
	}

	_, err := f.run(t, saved...)
	require.ErrorContains(t, err, "differ from the backup: 8")
}

// largeString returns the entries of a value with pages, which exceed one transaction of a restore.
func largeString(key string) []entry {
	change := collection.NewLargeString(strings.Repeat("x", kv.MaxValue+1)).Encode(key, collection.DefaultGeometry, 1)
	entries := []entry{backupEntry(key, change.Root)}
	for i, page := range change.Pages {
		entries = append(entries, backupEntry(change.Scope.PageKey(change.Name(i)), page))
	}
	slices.SortFunc(entries, func(a, b entry) int { return strings.Compare(a.Key, b.Key) })
	return entries
}

func TestPartialRestore_KeepsKeyWrittenAfterComparison(t *testing.T) {
	for _, saved := range [][]entry{{backupEntry("a/1", "v")}, largeString("a/1")} {
		for _, policy := range []ConflictPolicy{RejectConflicts, OnlyMissing} {
			f := newPartialFixture()
			f.Conflicts = policy
			f.beforeWrite = func() error {
				f.set(t, "a/1", "live")
				return nil
			}

			res, err := f.run(t, saved...)
			require.Equal(t, "live", f.state(t)["a/1"])
			if policy == RejectConflicts {
				require.ErrorContains(t, err, "a client wrote a selected key")
			} else {
				require.NoError(t, err)
				require.Equal(t, 1, res.Maps[0].Kept)
			}
		}
	}
}

// A rerun must recognize a collection that it has restored under a new ID, unless that has lost a page.
func TestPartialRestore_ComparesCollections(t *testing.T) {
	f := newPartialFixture()
	saved := largeString("a/1")
	for _, identical := range []int{0, 1} {
		res, err := f.run(t, saved...)
		require.NoError(t, err)
		require.Equal(t, identical, res.Maps[0].Identical)
	}

	page := f.do(t, kv.Op{Kind: kv.OpRange, Key: "understudy-redis/db0/page/", End: kv.NoEnd, Limit: 1}).Op(0).Entries[0]
	f.do(t, kv.Op{Kind: kv.OpDelete, Key: page.Key})
	_, err := f.run(t, saved...)
	require.ErrorContains(t, err, "differ from the backup: 1")
}

func TestPartialRestore_SelectsKeysOrFails(t *testing.T) {
	const other = "understudy-redis/db2/key/"
	saved := []entry{
		backupEntry("cart:1", "v"), backupEntry("cart:10", "v"), expiringEntry("old", time.Second, time.Now().Add(-time.Hour)),
		backupEntry("understudy-redis/cache/3", "1048576"), backupEntry(other+"cart:1", "v"), backupEntry(other+"flags", "v"),
	}

	for _, c := range []struct {
		selection Selection
		keys      []string
		err       string
	}{
		{selection: Selection{Names: []Name{{Text: "cart:1"}}}, keys: []string{"cart:1"}},
		{selection: Selection{Database: new(2), Names: []Name{{Text: "cart:1"}}}, keys: []string{other + "cart:1"}},
		{selection: Selection{Database: new(2)}, keys: []string{other + "cart:1", other + "flags"}},
		{selection: Selection{Database: new(0)}, keys: []string{"cart:1", "cart:10"}},
		{selection: Selection{Names: []Name{{Text: "cart:1"}, {Text: "typo"}}}, err: `matches --key "typo"`},
		{selection: prefix("cart:*"), err: "looks like a pattern"},
		{selection: prefix("flags"), err: "use --db 2"},
		{selection: Selection{Database: new(1), Names: []Name{{Text: "cart:10"}}}, err: "use --db 0"},
		{selection: Selection{Database: new(3)}, err: "Database 3 is a cache"},
		{selection: prefix("old"), err: "--ignore-age"},
	} {
		f := newPartialFixture()
		f.Selection = c.selection
		if _, err := f.run(t, saved...); c.err == "" {
			require.NoError(t, err)
		} else {
			require.ErrorContains(t, err, c.err)
		}
		require.Equal(t, c.keys, slices.Sorted(maps.Keys(f.state(t))), c.selection)
	}
}

func TestPartialRestore_IsRecordedIfMonitorsCan(t *testing.T) {
	f := newPartialFixture()
	_, err := f.run(t, backupEntry("a/1", "v"))
	require.NoError(t, err)
	require.Equal(t, []wire.PartialRestore{
		{Name: "live", Selection: `--prefix "a/"`}, {Name: "live", Selection: `--prefix "a/"`, Finished: true, Keys: 1},
	}, f.records)

	f.Record = func(context.Context, wire.PartialRestore) error {
		return problem.Errorf(problem.NotFound, "no such path")
	}
	res, err := f.run(t, backupEntry("a/2", "v"))
	require.NoError(t, err)
	require.Contains(t, f.state(t), "a/2")
	require.Contains(t, res.Notes[0], "may lack this restore")
}
