package replica

import (
	"encoding/hex"
	"fmt"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/transport/wire"
)

// largeMiB exceeds the smallStateBytes of the fixture's members.
const largeMiB = 5

// withLongJournals is like withPair, but the journals must grow by 8 MiB to trigger a snapshot.
func withLongJournals(t *testing.T, test func(t *testing.T, f *fixture, a, b *member)) {
	t.Helper()
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.sizeShift = 7
		f.addMember("a")
		f.addMember("b")
		f.registry.promote("a")
		f.registry.waitInSync("a", "b")
		test(t, f, f.member("a"), f.member("b"))
	})
}

// grow writes keys of 1 MiB each.
func (m *member) grow(keys int) {
	for i := range keys {
		m.write(fmt.Sprint("k", i), strings.Repeat("v", 1<<20))
	}
}

// flush deletes the keys of grow, also from the history. Its last write records that the compaction is committed.
func (m *member) flush() {
	require.NoError(m.fixture.t, (<-m.sendAsync(deleteAll)).err)
	at := m.write("x", "1").Revision
	out := <-m.sendAsync(&kv.Txn{Then: []kv.Op{{Kind: kv.OpCompact, At: at}}})
	if out.code() != problem.Compacted { // The primary may have been faster.
		require.NoError(m.fixture.t, out.err)
	}
	m.write("x", "2")
}

// settledSnapshot waits for a snapshot that is due, and returns the seq of the one on disk, or 0.
func (m *member) settledSnapshot() protocol.Seq {
	time.Sleep(2 * snapshotCheckInterval)
	meta, body, err := m.journal.OpenSnapshot()
	if err != nil {
		return 0
	}
	require.NoError(m.fixture.t, body.Close())
	return meta.Position.Seq
}

// The map grows and shrinks between two checks.
func TestSnapshot_FollowsShrinking(t *testing.T) {
	withLongJournals(t, func(t *testing.T, _ *fixture, a, b *member) {
		a.grow(1)
		a.flush()
		require.Zero(t, a.settledSnapshot(), "a small state is not worth a snapshot")

		b.disk.FailAlways("journal snapshot", syscall.EIO)
		a.grow(largeMiB)
		a.flush()
		flushed := a.seq()
		at := a.settledSnapshot()
		require.GreaterOrEqual(t, at, flushed)

		a.write("x", "3")
		require.Equal(t, at, a.settledSnapshot(), "one snapshot must suffice")

		b.disk.Heal("journal snapshot")
		require.Zero(t, b.settledSnapshot(), "a failed snapshot must not be retried immediately")
		time.Sleep(snapshotRetryInterval)
		require.GreaterOrEqual(t, b.settledSnapshot(), flushed)
	})
}

// beginLoad loads a second replica from m's journal, and returns once it has finished or is blocked.
func beginLoad(m *member, shared *Shared) <-chan error {
	o := *m.replica.opts
	o.Shared = shared
	o.Commit = m.seq()

	done := make(chan error, 1)
	go func() {
		_, err := New(o)
		done <- err
	}()
	synctest.Wait()
	return done
}

// A node crashes after a flush, before it has written the snapshot.
func TestLoad_BoundsLargeOldState(t *testing.T) {
	for name, inSnapshot := range map[string]bool{"in the snapshot": true, "in the journal": false} {
		t.Run(name, func(t *testing.T) {
			withLongJournals(t, func(t *testing.T, _ *fixture, a, b *member) {
				shared := NewShared(wire.MemoryLimits{Total: 1 << 30})
				shared.loadSlot <- struct{}{}
				a.grow(1)
				require.Len(t, beginLoad(b, shared), 1, "a small map must not wait")
				require.EqualValues(t, 1, shared.changes.Load(), "only the final state may be published")

				a.grow(largeMiB)
				if inSnapshot {
					time.Sleep(snapshotCheckInterval / 2)
					at, err := b.replica.snapshots.write(t.Context())
					require.NoError(t, err)
					require.Equal(t, b.seq(), at, "no record may be left to replay")
				}
				loading := beginLoad(b, shared)
				require.Empty(t, loading, "a large map must wait")
				<-shared.loadSlot
				require.NoError(t, <-loading)
				require.Empty(t, shared.loadSlot)

				a.flush()
				flushed := a.seq()
				b.crash()
				b.start()
				require.GreaterOrEqual(t, b.settledSnapshot(), flushed)
			})
		})
	}
}

func TestCatchUp_SkipsLargeOldState(t *testing.T) {
	// The standby returns before or after the primary has written its snapshot.
	for _, absence := range []time.Duration{0, 2 * snapshotCheckInterval} {
		withLongJournals(t, func(t *testing.T, f *fixture, a, b *member) {
			b.crash()
			f.registry.waitInSync("a")
			a.grow(largeMiB)
			a.flush()
			time.Sleep(absence)

			b.start()
			f.registry.waitInSync("a", "b")
			f.requireSameState(a, b)
			require.Less(t, b.replica.records.writtenBytes.Load(), int64(1<<20), "the standby must not replay the journal")
		})
	}
}

func TestSnapshot_CountsCopiedValues(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		const valueBytes = testSnapshot / 4
		touch := func(n int) {
			for range n {
				op := kv.Op{Kind: kv.OpPut, Key: "session", KeepValue: true, TTL: time.Hour}
				require.NoError(t, (<-a.sendAsync(&kv.Txn{Then: []kv.Op{op}})).err)
			}
		}

		// The first touch adds a deadline, and the others move it. The standby must count them again as it replays.
		a.write("session", strings.Repeat("v", valueBytes))
		touch(copiesPerJournalByte*testSnapshot/valueBytes - 1)
		b.crash()
		b.start()
		f.registry.waitInSync("a", "b")
		require.Zero(t, a.settledSnapshot())
		require.Zero(t, b.settledSnapshot())

		touch(1)
		at := a.settledSnapshot()
		require.NotZero(t, at)
		require.NotZero(t, b.settledSnapshot())

		touch(1)
		require.Equal(t, at, a.settledSnapshot(), "a snapshot must reset the count")
	})
}

func TestApplyBudget_ChargesCopiedValues(t *testing.T) {
	withPair(t, func(t *testing.T, _ *fixture, a, _ *member) {
		a.write("session", strings.Repeat("v", 1<<20))
		m := a.state().Map()
		for range 3 {
			op := kv.Op{Kind: kv.OpPut, Key: "session", KeepValue: true, TTL: time.Hour}
			require.NoError(t, a.send(t.Context(), &kv.Txn{Then: []kv.Op{op}}).err)
		}

		first := m.Position().Seq + 1
		data, last, err := a.journal.Read(first, nil, maxBatchBytes)
		require.NoError(t, err)

		rest, err := chunk{first, last, data}.apply(m, last, new(lockedApplyBudget))
		require.ErrorIs(t, err, errOverBudget)
		require.Equal(t, a.seq(), rest.first, "two copies exhaust the budget")
	})
}

// The journal's last record is not known to be committed, so a restart does not apply it.
func TestLoad_RejectsUnsupportedRecordInTail(t *testing.T) {
	putWithTTL, err := hex.DecodeString("0100000000000000000000000000000000000001410b6f7665727772697474656e04d6a296b7c998e69a49901c013100")
	require.NoError(t, err)

	withLongJournals(t, func(t *testing.T, _ *fixture, a, _ *member) {
		a.write("x", "1")
		a.stop()
		opened := a.open()
		defer func() { require.NoError(t, a.journal.Close()) }()

		last := a.journal.Last()
		record := &journal.Record{Epoch: last.Epoch, Seq: last.Seq + 1, Commit: opened.Commit, Kind: journal.Txn, Payload: putWithTTL}
		require.NoError(t, a.journal.Write(journal.AppendRecord(make([]byte, journal.BatchHeaderSize), record), nil))

		l := &loader{opts: &Options{Journal: a.journal, Commit: opened.Commit}, smallBytes: 1 << 20}
		_, _, err := l.replay(store.NewMap())
		require.ErrorContains(t, err, "restore a backup made by 0.9.0")
		require.False(t, journal.IsCorrupt(err), "a corrupt journal would be quarantined")
	})
}
