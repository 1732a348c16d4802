package store

import (
	"bytes"
	"encoding/hex"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
)

// At feature level 0, a put with a TTL granted a lease for its key. The files in testdata hold such records and the
// resulting snapshot. They cannot be regenerated, because the code that wrote them no longer exists.

func loadLevel0Snapshot(t *testing.T) (m *Map, snapshot []byte) {
	t.Helper()
	snapshot, err := os.ReadFile("testdata/level0.snapshot")
	require.NoError(t, err)
	m, err = DecodeMap(bytes.NewReader(snapshot))
	require.NoError(t, err)
	return m, snapshot
}

// applyLevel0 applies puts with a TTL as a primary at level 0 recorded them, each with a new lease.
func applyLevel0(t testing.TB, m *Map, puts ...kv.Op) {
	t.Helper()
	pos := at(max(1, m.position.Epoch), m.position.Seq+1)
	record := txnRecord{txn: new(kv.Txn), time: m.time}
	for i, op := range puts {
		op.Lease = kv.LeaseID(pos.Seq)<<32 + kv.LeaseID(i)
		record.txn.Then = append(record.txn.Then, op)
	}
	require.NoError(t, m.ApplyTxn(pos, appendTxnRecord(nil, &record)))
}

// The records put, overwrite, touch, increment and delete keys with a TTL, and attach a second key to such a lease.
func TestLevel0_RecordsReplayIdentically(t *testing.T) {
	records, err := os.ReadFile("testdata/level0-records.hex")
	require.NoError(t, err)

	m := NewMap()
	applyCheckpoint(t, m, 0)
	for line := range strings.FieldsSeq(string(records)) {
		payload, err := hex.DecodeString(line)
		require.NoError(t, err)
		require.NoError(t, m.ApplyTxn(at(1, m.position.Seq+1), payload))
	}

	_, snapshot := loadLevel0Snapshot(t)
	require.Equal(t, snapshot, encode(t, m.ReadView()))
}

func TestLevel0_KeysKeepTheirLeases(t *testing.T) {
	m, _ := loadLevel0Snapshot(t)
	write(t, m, putWithTTL("new"), increment("counter", "1"), kv.Op{Kind: kv.OpPut, Key: "plain", KeepLease: true})

	retry := execute(t, m, withID(kv.ID{Key: "once"}, newTxn(putWithTTL("put"))))
	require.True(t, retry.Duplicate)
	require.Equal(t, byKey(&m.state)["put"].Lease, retry.Outcome.Op(0).Lease.ID)

	for key, ttl := range map[string]time.Duration{
		"put": time.Minute, "counter": time.Minute, "attached": time.Minute,
		"overwritten": time.Hour, "touched": time.Hour, "plain": time.Hour, "shared": time.Hour,
	} {
		id := byKey(&m.state)[key].Lease
		require.Equal(t, LeaseTime{TTL: ttl, Unrenewed: true}, m.LeaseTime(id), key)

		write(t, m, kv.Op{Kind: kv.OpRevoke, Lease: id})
		require.NotContains(t, byKey(&m.state), key)
	}
	require.Zero(t, m.LeaseCount())
}

func TestLevel0_DeadlineReplacesLease(t *testing.T) {
	for _, op := range []kv.Op{touch("put"), putFor("put", time.Hour)} {
		m, _ := loadLevel0Snapshot(t)
		revision, leases := m.Revision(), m.LeaseCount()

		write(t, m, op)
		require.Equal(t, revision+1, m.Revision())
		require.Equal(t, leases-1, m.LeaseCount())
		require.Equal(t, deadlineAfter(m.ExpiryClock(), time.Hour), m.NextDeadline())
	}
}
