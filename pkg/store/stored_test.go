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

// loadStoredSnapshot returns a map in which each key with a TTL has a lease of its own. 0.9.0 writes this snapshot for a
// map that it inherited from an earlier version. Never regenerate the file.
func loadStoredSnapshot(t *testing.T) *Map {
	t.Helper()
	snapshot, err := os.ReadFile("testdata/own-leases.snapshot")
	require.NoError(t, err)

	m, err := DecodeMap(bytes.NewReader(snapshot))
	require.NoError(t, err)
	return m
}

// The records put, overwrite and touch keys with a TTL, as no supported version does.
func TestApplyTxn_RejectsPutWithTTL(t *testing.T) {
	records, err := os.ReadFile("testdata/puts-with-ttl.hex")
	require.NoError(t, err)

	m := NewMap()
	applyCheckpoint(t, m, 0)
	before := encode(t, m.ReadView())

	for line := range strings.FieldsSeq(string(records)) {
		payload, err := hex.DecodeString(line)
		require.NoError(t, err)

		require.ErrorIs(t, CheckTxnRecord(payload), errPutWithTTL, line)
		require.ErrorContains(t, m.ApplyTxn(at(1, m.position.Seq+1), payload), "restore a backup made by 0.9.0")
		require.Equal(t, before, encode(t, m.ReadView()))
	}
}

func TestStoredSnapshot_KeysKeepTheirLeases(t *testing.T) {
	m := loadStoredSnapshot(t)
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

func TestStoredSnapshot_DeadlineReplacesLease(t *testing.T) {
	for _, op := range []kv.Op{touch("put"), putFor("put", time.Hour)} {
		m := loadStoredSnapshot(t)
		revision, leases := m.Revision(), m.LeaseCount()

		write(t, m, op)
		require.Equal(t, revision+1, m.Revision())
		require.Equal(t, leases-1, m.LeaseCount())
		require.Equal(t, deadlineAfter(m.ExpiryClock(), time.Hour), m.NextDeadline())
	}
}
