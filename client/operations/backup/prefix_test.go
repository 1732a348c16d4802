package backup

import (
	"bytes"
	"context"
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// prefixFixture restores the prefix "a/" of the map "saved", and records the puts.
type prefixFixture struct {
	PrefixRestore
	puts   []kv.Op
	reject func(*kv.Txn) error
}

func newPrefixFixture() *prefixFixture {
	f := &prefixFixture{reject: func(*kv.Txn) error { return nil }}
	f.PrefixRestore = PrefixRestore{Map: "live", From: "saved", Prefix: "a/", Progress: func(string, string, int, int) {}}
	f.Txn = func(_ context.Context, t kv.Txn) (*kv.TxnResult, error) {
		if err := errors.Join(t.Check(), f.reject(&t)); err != nil {
			return nil, err
		}
		f.puts = append(f.puts, t.Then...)
		return &kv.TxnResult{Header: kv.Header{Revision: 20}}, nil
	}
	return f
}

func (f *prefixFixture) run(t *testing.T, entries ...entry) (Result, error) {
	t.Helper()
	other := []entry{backupEntry("a/other", "")}
	text, err := write(header{Maps: []string{"other", "saved"}}, map[string][]entry{"other": other, "saved": entries})
	require.NoError(t, err)

	checked, err := Check(bytes.NewReader(text))
	require.NoError(t, err)
	return f.Run(t.Context(), bytes.NewReader(text), checked)
}

func TestPrefixRestore_PutsSelectedKeys(t *testing.T) {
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
				f := newPrefixFixture()
				f.IgnoreAge = c.ignoreAge

				saved := time.Now().Add(-10 * time.Second)
				lock := backupEntry("a/lock", "")
				lock.Lease, lock.TTL = 7, time.Minute
				res, err := f.run(t, backupEntry("a", ""), expiringEntry("a/expired", 5*time.Second, saved), lock,
					backupEntry("a/permanent", "v"), expiringEntry("a/session", 30*time.Second, saved), expiringEntry("b", 0, saved))
				require.NoError(t, err)

				require.Equal(t, c.want, f.puts)
				expired := 3 - len(c.want)
				require.Equal(t, []Map{{Name: "live", Keys: len(c.want), Revision: 20, SkippedExpired: expired, SkippedLeased: 1}}, res.Maps)
				require.Len(t, res.Notes, expired)
			})
		})
	}
}

func TestPrefixRestore_ReportsPartialWrite(t *testing.T) {
	f := newPrefixFixture()
	f.reject = func(*kv.Txn) error {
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
func TestPrefixRestore_RejectsMapThatWasCutShort(t *testing.T) {
	var text bytes.Buffer
	w, err := newWriter(&text, header{Maps: []string{"saved"}})
	require.NoError(t, err)
	require.Error(t, w.writeMap(mapLine{Map: "saved", Revision: 9, Keys: 2}, func(yield func(entry) error) error {
		return yield(backupEntry("a/1", strings.Repeat("x", batchBytes)))
	}))
	require.NoError(t, w.writeMissing(Missing{Map: "saved"}))

	checked, err := Check(bytes.NewReader(text.Bytes()))
	require.ErrorIs(t, err, ErrIncomplete)

	f := newPrefixFixture()
	_, err = f.Run(t.Context(), &text, checked)
	require.ErrorContains(t, err, "no complete map saved")
	require.Empty(t, f.puts)
}

// A restore omits the contents of caches, even if the file has them.
func TestPrefixRestore_OmitsCaches(t *testing.T) {
	f := newPrefixFixture()
	f.Prefix = "understudy-redis/"

	res, err := f.run(t, backupEntry("understudy-redis/cache/1", "1048576"),
		backupEntry("understudy-redis/db1/key/a", "v"), backupEntry("understudy-redis/db10/key/a", "v"))
	require.NoError(t, err)
	require.Equal(t, []kv.Op{{Kind: kv.OpPut, Key: "understudy-redis/db10/key/a", Value: "v"}}, f.puts)
	require.Equal(t, []int{1}, res.Maps[0].OmittedCaches)
}
