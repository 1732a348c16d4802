package replica

import (
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
)

// stall blocks op on m's disk until release is called or the test ends.
func stall(t *testing.T, m *member, op string) (release func()) {
	release = sync.OnceFunc(m.disk.Stall(op))
	t.Cleanup(release)
	return release
}

// retentionCount returns the number of snapshot transfers for which m retains its journal.
func retentionCount(m *member) int {
	core := m.replica.core.lock()
	defer core.unlock()
	return len(m.replica.streams.retentions)
}

// forceSnapshots writes enough to m, with only short pauses, to trigger n snapshots, each followed by a trim. No write
// may block.
func forceSnapshots(f *fixture, m *member, n int) {
	from := m.disk.Calls("journal snapshot")
	for range n {
		start := time.Now()
		m.fill("fill-0", 3*testSnapshot)
		require.Less(f.t, time.Since(start), time.Second, "a write was blocked")
		time.Sleep(2 * snapshotCheckInterval)
	}
	require.Greater(f.t, m.disk.Calls("journal snapshot"), from)
}

// However long a standby takes to install a snapshot, and whatever clients write in the meantime, the journal must
// still reach back to it. Otherwise the standby would start over forever.
func TestRetention_CoversSnapshotInstall(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.crash()
		f.registry.waitInSync("a")
		writeUntilTrimmed(f, a)
		release := stall(t, b, "journal install")
		b.start()
		f.eventually("the snapshot is sent", func() bool { return retentionCount(a) == 1 })
		neededSeq := a.journal.Last().Seq + 1 // The snapshot covers the whole journal.
		forceSnapshots(f, a, 7)
		require.LessOrEqual(t, a.journal.First(), neededSeq, "records that the standby needs must be retained")
		release()
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
		require.Equal(t, 1, retentionCount(a), "one snapshot must suffice")
		forceSnapshots(f, a, 3)
		time.Sleep(installTimeout)
		forceSnapshots(f, a, 3)
		require.Greater(t, a.journal.First(), neededSeq, "the retention must expire")
		require.Zero(t, retentionCount(a))
	})
}

// The journal is also retained for a standby that is connected but far behind.
func TestRetention_CoversLaggingStandby(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.crash()
		f.registry.waitInSync("a")
		a.fill("fill-0", 3*testSnapshot)
		release := stall(t, b, "journal sync")
		b.start()
		f.eventually("it is connected", func() bool {
			core := a.replica.core.lock()
			defer core.unlock()
			return len(a.replica.streams.conns) == 1
		})
		forceSnapshots(f, a, 4)
		require.EqualValues(t, 1, a.journal.First())
		release()
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
		require.Zero(t, retentionCount(a), "no snapshot was needed")
	})
}

// retainJournal starts a transfer that the standby cannot resume.
func retainJournal(m *member, seq protocol.Seq) (finish func()) {
	r := m.replica.streams.beginTransfer(seq, "", m.state())
	return func() { m.replica.streams.finishSending(r) }
}

func TestRetention_IsBounded(t *testing.T) {
	withFixture(t, []string{"a"}, func(t *testing.T, f *fixture) {
		a := f.member("a")
		f.registry.promote("a")
		f.registry.waitInSync("a")
		a.fill("fill-0", 2*testSnapshot)
		last := a.journal.Last().Seq
		finish := retainJournal(a, 5)
		require.EqualValues(t, 6, a.replica.snapshots.retainFrom(last))
		require.EqualValues(t, 3, a.replica.snapshots.retainFrom(3), "a retention must not cause more trimming")
		a.replica.space.full.Store(true)
		require.Equal(t, last, a.replica.snapshots.retainFrom(last), "a full disk overrides retention")
		a.replica.space.full.Store(false)

		finish()
		require.EqualValues(t, 6, a.replica.snapshots.retainFrom(last))
		time.Sleep(installTimeout)
		require.Equal(t, last, a.replica.snapshots.retainFrom(last), "the standby never connected")

		defer retainJournal(a, 5)()
		for a.journal.BytesAfter(5) <= retentionFactor*a.replica.snapshots.thresholdBytes() {
			require.EqualValues(t, 6, a.replica.snapshots.retainFrom(last))
			time.Sleep(2 * snapshotCheckInterval) // Retention outlasts new snapshots.
			a.fill("fill-0", testSnapshot)
		}
		require.Equal(t, last, a.replica.snapshots.retainFrom(last), "the retention limit is exceeded")
	})
}

// Journal retained for a standby fills the disk, so no write can trigger another snapshot. The journal is trimmed
// anyway, and writes resume.
func TestRetention_YieldsToFullDisk(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.crash()
		f.registry.waitInSync("a")
		writeUntilTrimmed(f, a)
		stall(t, b, "journal install")
		b.start()
		f.eventually("the snapshot is sent", func() bool { return retentionCount(a) == 1 })
		neededSeq := a.journal.Last().Seq + 1
		forceSnapshots(f, a, 7)
		require.LessOrEqual(t, a.journal.First(), neededSeq)
		fillDisk(f, a)
		time.Sleep(2 * snapshotCheckInterval)
		require.Greater(t, a.journal.First(), neededSeq)
		a.disk.Heal("journal prepare")
		a.replica.CheckDiskSpace()
		a.write("after", "v")
	})
}

// An idle map never trims, but the retentions of standbys that come and go must still expire.
func TestRetention_ExpiresOnIdleMap(t *testing.T) {
	withFixture(t, []string{"a"}, func(t *testing.T, f *fixture) {
		a := f.member("a")
		for range 5 {
			retainJournal(a, 5)()
			require.Equal(t, 1, retentionCount(a))
			time.Sleep(installTimeout + 2*snapshotCheckInterval)
		}
		require.Zero(t, retentionCount(a))
	})
}

// A standby that freezes during a snapshot transfer does not retain the journal forever.
func TestTransfer_AbandonsFrozenStandby(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.crash()
		f.registry.waitInSync("a")
		writeUntilTrimmed(f, a)
		for i := range 8 { // more than the socket buffers hold
			a.fill(fmt.Sprintf("more-%d", i), testSnapshot)
		}
		f.net.SetLink(a.name, b.name, memnet.Link{Rate: testSnapshot})
		b.start()
		f.eventually("the transfer is in progress", func() bool { return retentionCount(a) == 1 })
		f.net.Freeze(b.name)
		time.Sleep(2*snapshotStallTimeout + resumeTimeout)
		require.Empty(t, a.replica.streams.neededSeqs(time.Now()))
		f.net.Unfreeze(b.name)
		f.net.HealAll()
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
	})
}

// Clients are unaffected if the disk stalls while writing a snapshot or trimming.
func TestSnapshot_DoesNotBlockWrites(t *testing.T) {
	for _, op := range []string{"journal snapshot", "journal snapshot write", "journal trim"} {
		t.Run(op, func(t *testing.T) {
			withPair(t, func(t *testing.T, f *fixture, a, b *member) {
				stall(t, a, op)
				for i := range 6 {
					start := time.Now()
					a.fill(fmt.Sprintf("fill-%d", i%2), 3*testSnapshot)
					require.Less(t, time.Since(start), 100*time.Millisecond)
					time.Sleep(2 * snapshotCheckInterval)
				}
				require.Positive(t, a.disk.Calls(op), "the operation must have stalled")
				f.requireSameState(a, b)
			})
		})
	}
}

// The snapshot interval grows in proportion to the map's size.
func TestSnapshot_IntervalScalesWithMapSize(t *testing.T) {
	withFixture(t, []string{"a"}, func(t *testing.T, f *fixture) {
		a := f.member("a")
		f.registry.promote("a")
		f.registry.waitInSync("a")
		for i := range 8 {
			a.fill(fmt.Sprintf("part-%d", i), 2*testSnapshot)
			time.Sleep(2 * snapshotCheckInterval)
		}
		view := a.replica.published.view.Load()
		require.Greater(t, view.Bytes(), int64(8*testSnapshot))
		time.Sleep(2 * snapshotCheckInterval)
		at, written := a.replica.records.writtenAtSnapshot.Load(), int64(0)
		for n := range 3 {
			for start := a.replica.records.writtenBytes.Load(); a.replica.records.writtenAtSnapshot.Load() == at; time.Sleep(2 * snapshotCheckInterval) {
				a.fill("part-0", testSnapshot/2)
				written = a.replica.records.writtenBytes.Load() - start
				require.Less(t, written, 4*view.Bytes())
			}
			at = a.replica.records.writtenAtSnapshot.Load()
			if n > 0 {
				require.GreaterOrEqual(t, written, view.Bytes()/2)
			}
		}
	})
}

// A frequently restarted process still writes snapshots.
func TestSnapshot_CountsWritesBeforeRestart(t *testing.T) {
	withFixture(t, []string{"a"}, func(t *testing.T, f *fixture) {
		a := f.member("a")
		f.registry.promote("a")
		for i := range 12 {
			f.registry.waitInSync("a")
			a.fill("fill", testSnapshot/3)
			time.Sleep(2 * snapshotCheckInterval)
			a.stop()
			a.start()
			f.registry.promote("a")
			if a.journal.First() > 1 {
				return
			}
			require.Less(t, i, 11, "the journal was never trimmed")
		}
	})
}

// retainedViews returns the number of read views that m retains for transfers.
func retainedViews(m *member) (n int) {
	core := m.replica.core.lock()
	defer core.unlock()
	for _, r := range m.replica.streams.retentions {
		if r.state != nil {
			n++
		}
	}
	return n
}

// startSlowTransfer makes b start fetching a snapshot from a, which takes about twenty seconds.
func startSlowTransfer(f *fixture, a, b *member) {
	b.crash()
	f.registry.waitInSync("a")
	writeUntilTrimmed(f, a)
	f.net.SetLink("a", "b", memnet.Link{Rate: int(estimateSnapshotSize(a.replica.published.view.Load()) / 20)})
	b.start()
	f.eventually("the transfer is in progress", func() bool { return retainedViews(a) == 1 })
}

func TestTransfer_ResumesAfterDisconnect(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		startSlowTransfer(f, a, b)
		for i := 0; b.journal.First() == 1; i++ {
			require.Less(t, i, 40, "each connection must make progress")
			require.Equal(t, 1, retentionCount(a), "the transfer must be resumed")
			time.Sleep(3 * time.Second)
			a.write(fmt.Sprint("meanwhile", i), "v")
			f.net.Reset("a", "b")
		}
		f.net.HealAll()
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
		require.Zero(t, retainedViews(a))
	})
}

func TestTransfer_ResumesOnlyWithinTimeout(t *testing.T) {
	for _, c := range []struct {
		outage  time.Duration
		resumed bool
	}{{resumeTimeout - 10*time.Second, true}, {resumeTimeout + snapshotStallTimeout + 10*time.Second, false}} {
		t.Run(c.outage.String(), func(t *testing.T) {
			withPair(t, func(t *testing.T, f *fixture, a, b *member) {
				startSlowTransfer(f, a, b)
				time.Sleep(5 * time.Second)
				first := a.replica.streams.neededSeqs(time.Now())
				f.net.CutBoth("a", "b")
				a.write("meanwhile", "v")
				time.Sleep(c.outage)
				require.NotEmpty(t, b.replica.Status().Fault)
				require.Equal(t, c.resumed, retainedViews(a) == 1)
				f.net.HealAll()
				f.registry.waitInSync("a", "b")
				f.requireSameState(a, b)
				require.Equal(t, c.resumed, b.journal.First() == first[0], "the standby has the original snapshot")
			})
		})
	}
}

func TestTransfer_RetainsOneViewPerStandby(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		startSlowTransfer(f, a, b)
		for range 3 {
			b.crash()
			b.start()
			time.Sleep(2 * time.Second)
			require.Equal(t, 1, retainedViews(a))
		}
	})
}
