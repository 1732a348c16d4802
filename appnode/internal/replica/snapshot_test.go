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

// stall has an operation of a member's disk wait until it is released, at the
// latest when the test has failed.
func stall(t *testing.T, m *member, op string) (release func()) {
	release = sync.OnceFunc(m.disk.Stall(op))
	t.Cleanup(release)
	return release
}

// holdsOf returns the snapshots for which a member keeps its journal.
func holdsOf(m *member) int {
	core := m.replica.core.lock()
	defer core.unlock()
	return len(m.replica.streams.retentions)
}

// grow writes to a member, without pause for long, as much as it takes to write
// n snapshots and to trim after each. Every write must be answered at once.
func grow(f *fixture, m *member, n int) {
	from := m.disk.Calls("journal snapshot")
	for range n {
		start := time.Now()
		m.fill("fill-0", 3*testSnapshot)
		require.Less(f.t, time.Since(start), time.Second, "a write has waited")
		time.Sleep(2 * snapshotCheckInterval)
	}
	require.Greater(f.t, m.disk.Calls("journal snapshot"), from)
}

// A standby that takes long to install a snapshot finds that the journal still
// reaches back to it, whatever clients wrote meanwhile: else it would begin anew,
// for ever.
func TestTheJournalIsKeptForWhoInstallsASnapshot(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.crash()
		f.registry.waitInSync("a")
		trimmed(f, a)
		release := stall(t, b, "journal install")
		b.start()
		f.eventually("the snapshot is sent", func() bool { return holdsOf(a) == 1 })
		needs := a.journal.Last().Seq + 1 // the snapshot is of all there is
		grow(f, a, 7)
		require.LessOrEqual(t, a.journal.First(), needs, "nothing that it needs is trimmed")
		release()
		f.registry.waitInSync("a", "b")
		f.sameState(a, b)
		require.Equal(t, 1, holdsOf(a), "one snapshot did")
		grow(f, a, 3)
		time.Sleep(installTimeout)
		grow(f, a, 3)
		require.Greater(t, a.journal.First(), needs, "it is kept no longer than that")
		require.Zero(t, holdsOf(a))
	})
}

// So it does for one that is connected and far behind.
func TestTheJournalIsKeptForWhoCatchesUp(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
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
		grow(f, a, 4)
		require.EqualValues(t, 1, a.journal.First())
		release()
		f.registry.waitInSync("a", "b")
		f.sameState(a, b)
		require.Zero(t, holdsOf(a), "no snapshot was needed")
	})
}

// holdJournal begins a transfer to a standby that cannot resume it.
func holdJournal(m *member, seq protocol.Seq) (sent func()) {
	h := m.replica.streams.beginTransfer(seq, "", nil)
	return func() { m.replica.streams.finishSending(h) }
}

func TestWhatIsKeptForStandbysIsBounded(t *testing.T) {
	withFixture(t, []string{"a"}, func(t *testing.T, f *fixture) {
		a := f.member("a")
		f.registry.promote("a")
		f.registry.waitInSync("a")
		a.fill("fill-0", 2*testSnapshot)
		last := a.journal.Last().Seq
		sent := holdJournal(a, 5)
		require.EqualValues(t, 6, a.replica.snapshots.retainFrom(last))
		require.EqualValues(t, 3, a.replica.snapshots.retainFrom(3), "a hold lets nothing go")
		a.replica.space.full.Store(true)
		require.Equal(t, last, a.replica.snapshots.retainFrom(last), "a full disk needs the room")
		a.replica.space.full.Store(false)

		sent()
		require.EqualValues(t, 6, a.replica.snapshots.retainFrom(last))
		time.Sleep(installTimeout)
		require.Equal(t, last, a.replica.snapshots.retainFrom(last), "the standby has not come")

		defer holdJournal(a, 5)()
		for a.journal.BytesAfter(5) <= retentionFactor*a.replica.snapshots.thresholdBytes() {
			require.EqualValues(t, 6, a.replica.snapshots.retainFrom(last))
			time.Sleep(2 * snapshotCheckInterval) // it is kept while snapshots are written
			a.fill("fill-0", testSnapshot)
		}
		require.Equal(t, last, a.replica.snapshots.retainFrom(last), "too much would be kept")
	})
}

// Journal that is kept for a standby fills the disk, and nothing that is written
// then ends in another snapshot: it goes all the same, and writes go on.
func TestAFullDiskKeepsNothingForStandbys(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.crash()
		f.registry.waitInSync("a")
		trimmed(f, a)
		stall(t, b, "journal install")
		b.start()
		f.eventually("the snapshot is sent", func() bool { return holdsOf(a) == 1 })
		needs := a.journal.Last().Seq + 1
		grow(f, a, 7)
		require.LessOrEqual(t, a.journal.First(), needs)
		fillDisk(f, a)
		time.Sleep(2 * snapshotCheckInterval)
		require.Greater(t, a.journal.First(), needs)
		a.disk.Heal("journal prepare")
		a.replica.CheckDiskSpace()
		a.write("after", "v")
	})
}

// Where nothing is written nothing is trimmed, and yet standbys may come and go.
func TestWhoDoesNotComeIsForgottenWhereNothingIsWritten(t *testing.T) {
	withFixture(t, []string{"a"}, func(t *testing.T, f *fixture) {
		a := f.member("a")
		for range 5 {
			holdJournal(a, 5)()
			require.Equal(t, 1, holdsOf(a))
			time.Sleep(installTimeout + 2*snapshotCheckInterval)
		}
		require.Zero(t, holdsOf(a))
	})
}

// A standby that is frozen in the middle of a snapshot keeps nothing for ever.
func TestASnapshotToAFrozenStandbyIsGivenUp(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.crash()
		f.registry.waitInSync("a")
		trimmed(f, a)
		for i := range 8 { // more than the connection holds
			a.fill(fmt.Sprintf("more-%d", i), testSnapshot)
		}
		f.net.SetLink(a.name, b.name, memnet.Link{Rate: testSnapshot})
		b.start()
		f.eventually("the snapshot is on its way", func() bool { return holdsOf(a) == 1 })
		f.net.Freeze(b.name)
		time.Sleep(2*snapshotStallTimeout + resumeTimeout)
		require.Empty(t, a.replica.streams.neededSeqs(time.Now()))
		f.net.Unfreeze(b.name)
		f.net.HealAll()
		f.registry.waitInSync("a", "b")
		f.sameState(a, b)
	})
}

// Snapshots and what they make needless are on a disk that stands still for them:
// clients do not notice.
func TestWritersDoNotWaitForSnapshots(t *testing.T) {
	for _, op := range []string{"journal snapshot", "journal snapshot write", "journal trim"} {
		t.Run(op, func(t *testing.T) {
			inPair(t, func(t *testing.T, f *fixture, a, b *member) {
				stall(t, a, op)
				for i := range 6 {
					start := time.Now()
					a.fill(fmt.Sprintf("fill-%d", i%2), 3*testSnapshot)
					require.Less(t, time.Since(start), 100*time.Millisecond)
					time.Sleep(2 * snapshotCheckInterval)
				}
				require.Positive(t, a.disk.Calls(op), "it has waited since")
				f.sameState(a, b)
			})
		})
	}
}

// A map that is large is written out as seldom as it is large.
func TestSnapshotsOfALargeMapAreSeldom(t *testing.T) {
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
		at, wrote := a.replica.records.writtenAtSnapshot.Load(), int64(0)
		for n := range 3 {
			for start := a.replica.records.writtenBytes.Load(); a.replica.records.writtenAtSnapshot.Load() == at; time.Sleep(2 * snapshotCheckInterval) {
				a.fill("part-0", testSnapshot/2)
				wrote = a.replica.records.writtenBytes.Load() - start
				require.Less(t, wrote, 4*view.Bytes())
			}
			at = a.replica.records.writtenAtSnapshot.Load()
			if n > 0 {
				require.GreaterOrEqual(t, wrote, view.Bytes()/2)
			}
		}
	})
}

// A process that is ended often writes its snapshots all the same.
func TestWhatWasWrittenBeforeARestartCounts(t *testing.T) {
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

// keptStates returns how many states a member keeps for transfers.
func keptStates(m *member) (n int) {
	core := m.replica.core.lock()
	defer core.unlock()
	for _, h := range m.replica.streams.retentions {
		if h.state != nil {
			n++
		}
	}
	return n
}

// loadSlowly has b begin to load a snapshot of a, which takes about twenty seconds.
func loadSlowly(f *fixture, a, b *member) {
	b.crash()
	f.registry.waitInSync("a")
	trimmed(f, a)
	f.net.SetLink("a", "b", memnet.Link{Rate: int(sizeOfSnapshot(a.replica.published.view.Load()) / 20)})
	b.start()
	f.eventually("the snapshot is on its way", func() bool { return keptStates(a) == 1 })
}

func TestASnapshotGoesOnAfterEachBreak(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		loadSlowly(f, a, b)
		for i := 0; b.journal.First() == 1; i++ {
			require.Less(t, i, 40, "each connection brings a part")
			require.Equal(t, 1, holdsOf(a), "it is one transfer")
			time.Sleep(3 * time.Second)
			a.write(fmt.Sprint("meanwhile", i), "v")
			f.net.Reset("a", "b")
		}
		f.net.HealAll()
		f.registry.waitInSync("a", "b")
		f.sameState(a, b)
		require.Zero(t, keptStates(a))
	})
}

func TestHowLongABreakMayLast(t *testing.T) {
	for _, c := range []struct {
		lasts   time.Duration
		resumed bool
	}{{resumeTimeout - 10*time.Second, true}, {resumeTimeout + snapshotStallTimeout + 10*time.Second, false}} {
		t.Run(c.lasts.String(), func(t *testing.T) {
			inPair(t, func(t *testing.T, f *fixture, a, b *member) {
				loadSlowly(f, a, b)
				time.Sleep(5 * time.Second)
				first := a.replica.streams.neededSeqs(time.Now())
				f.net.CutBoth("a", "b")
				a.write("meanwhile", "v")
				time.Sleep(c.lasts)
				require.NotEmpty(t, b.replica.Status().Fault)
				require.Equal(t, c.resumed, keptStates(a) == 1)
				f.net.HealAll()
				f.registry.waitInSync("a", "b")
				f.sameState(a, b)
				require.Equal(t, c.resumed, b.journal.First() == first[0], "it has the snapshot that it began with")
			})
		})
	}
}

func TestAStandbyThatBeginsAgainHasOneStateKept(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		loadSlowly(f, a, b)
		for range 3 {
			b.crash()
			b.start()
			time.Sleep(2 * time.Second)
			require.Equal(t, 1, keptStates(a))
		}
	})
}
