package store

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

func roomOf(bytes int64) Quota {
	return Quota{Bytes: bytes, Reject: func(_, _ int64) error { return problem.Errorf(problem.OutOfMemory, "no room") }}
}

func TestOnlyGrowthNeedsRoom(t *testing.T) {
	m := NewMap()
	rejects := func(ops ...kv.Op) {
		t.Helper()
		require.ErrorContains(t, execute(t, m, do(ops...)).Err, "no room")
	}
	ending := put("e", "")
	ending.TTL = time.Minute
	write(t, m, ending)
	m.SetQuota(roomOf(m.Footprint() + entrySize(1, 100)))
	rejects(put("a", string(make([]byte, 101))))
	write(t, m, put("a", string(make([]byte, 99))))
	write(t, m, put("a", string(make([]byte, 100))))
	rejects(grant(7))

	m.SetQuota(roomOf(-1))
	rejects(put("b", ""))
	write(t, m, ending)
	write(t, m, put("a", string(make([]byte, 100))))
	write(t, m, del("a"), put("b", ""))
	write(t, m, everything(kv.OpDelete))
	require.Zero(t, m.Footprint())
}

func TestARestoreIsRefusedBeforeItChangesAKey(t *testing.T) {
	m, size := NewMap(), entrySize(1, len("saved"))
	write(t, m, put("f", "saved"))
	write(t, m, restoreStep(kv.StepBegin))
	m.SetQuota(roomOf(2 * size))
	write(t, m, restoreStep(kv.StepAdd, savedKey("a", 0), savedKey("b", 0)))
	require.Equal(t, 2*size, m.Footprint())
	require.ErrorContains(t, execute(t, m, do(restoreStep(kv.StepAdd, savedKey("c", 0)))).Err, "no room")
	m.SetQuota(roomOf(3*size - 1))
	require.ErrorContains(t, execute(t, m, do(restoreStep(kv.StepSwap))).Err, "no room", "for the former keys")
	m.SetQuota(roomOf(3 * size))
	write(t, m, restoreStep(kv.StepSwap))
	require.Equal(t, 2*size, m.Footprint(), "the former keys count for the map that gets them")
}
