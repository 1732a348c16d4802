package store

import (
	"fmt"
	"runtime"
	"strings"
	"testing"
	"time"
	"weak"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/problem"
)

func TestHistory_RejectsUnavailableRevisions(t *testing.T) {
	m := NewMap()
	write(t, m, put("a", "1"))
	write(t, m, put("a", "2"))
	write(t, m, kv.Op{Kind: kv.OpCompact, At: 3})
	for at, code := range map[kv.Revision]problem.Code{2: problem.Compacted, 4: problem.FutureRevision} {
		_, err := m.ReadView().Range(&kv.RangeRequest{End: kv.NoEnd, At: at})
		require.Equal(t, code, problem.CodeOf(err))
	}
	for _, at := range []kv.Revision{3, 4} {
		require.Error(t, execute(t, m, newTxn(kv.Op{Kind: kv.OpCompact, At: at})).Err)
	}
}

func readBackupAt(m *Map, revision kv.Revision) (*kv.RangeResult, error) {
	return m.ReadView().Range(&kv.RangeRequest{End: kv.NoEnd, At: revision, Source: kv.ForBackup, WithTTLs: true})
}

func TestHistory_BackupUndoesOldestRetainedChange(t *testing.T) {
	for _, auto := range []bool{true, false} {
		m := NewMap()
		write(t, m, put("a", "1"))
		write(t, m, put("b", "2"))
		write(t, m, allKeys(kv.OpDelete))
		write(t, m, kv.Op{Kind: kv.OpCompact, At: 4, Auto: auto})

		for _, replica := range []*Map{m, reload(t, m)} {
			_, err := readBackupAt(replica, 2)
			require.Equal(t, problem.Compacted, problem.CodeOf(err))

			page, err := readBackupAt(replica, 3)
			if !auto {
				require.Equal(t, problem.Compacted, problem.CodeOf(err))
				continue
			}
			require.NoError(t, err)
			require.Len(t, page.Entries, 2)
		}
	}
}

// A snapshot omits the TTLs of earlier leases, which must not fail a backup that omits their keys anyway.
func TestHistory_BackupNeedsNoTTLOfPresenceRecord(t *testing.T) {
	m := NewMap()
	write(t, m, grant(7))
	write(t, m, kv.Op{Kind: kv.OpPut, Key: redisformat.PresencePrefix + "proxy/a", Lease: 7})
	before := m.Revision()
	write(t, m, allKeys(kv.OpDelete))

	page, err := readBackupAt(reload(t, m), before)
	require.NoError(t, err)
	require.Equal(t, []time.Duration{0}, page.Details.TTLs)
}

func TestCompact_ReducesHistorySize(t *testing.T) {
	m := NewMap()
	for i := range 1000 {
		write(t, m, put("k", fmt.Sprint(i)))
	}
	_, bytes := m.History()
	require.InDelta(t, 1000*(entryOverhead+28), bytes, 5000)
	write(t, m, kv.Op{Kind: kv.OpCompact, At: m.RevisionToFree(bytes / 2)})
	_, remaining := m.History()
	require.InDelta(t, bytes/2, remaining, 10_000)
	write(t, m, kv.Op{Kind: kv.OpCompact, At: m.Revision()})
	_, remaining = m.History()
	require.Less(t, remaining, int64(2*(entryOverhead+20)))
}

// Compaction also frees memory when a few large changes account for all of it.
func TestCompact_ReducesHistoryOfLargeValues(t *testing.T) {
	m := NewMap()
	for range 20 {
		write(t, m, put("k", strings.Repeat("x", kv.MaxValue)))
	}
	_, bytes := m.History()
	require.Greater(t, bytes, int64(18*kv.MaxValue))
	write(t, m, kv.Op{Kind: kv.OpCompact, At: m.RevisionToFree(bytes)})
	_, remaining := m.History()
	require.Less(t, remaining, int64(3*kv.MaxValue))
}

// Compacted values are garbage collected, wherever in a run of changes the compaction ends.
func TestCompact_ReleasesValues(t *testing.T) {
	m := NewMap()
	var values []weak.Pointer[packed]
	for i := range 2*runChanges + runChanges/2 {
		write(t, m, put("k", strings.Repeat("x", 10_000+i)))
		p, _ := m.get("k")
		values = append(values, weak.Make(p))
	}
	for _, at := range []kv.Revision{runChanges / 2, runChanges + 9, 2*runChanges + 9, m.revision} {
		write(t, m, kv.Op{Kind: kv.OpCompact, At: at, Auto: true})
		runtime.GC()
		for i, v := range values {
			revision := kv.Revision(i + 2)
			// The value preceding a revision is retained for watches that start at that revision.
			require.Equal(t, revision+1 >= at, v.Value() != nil, "revision %s after a compaction at %s", revision, at)
		}
	}
	runtime.KeepAlive(m)
}
