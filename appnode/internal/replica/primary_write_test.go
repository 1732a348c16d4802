package replica

import (
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/testsize"
)

// fillDisk writes until there is no room.
func fillDisk(f *fixture, m *member) {
	m.disk.FailAlways("journal prepare", syscall.ENOSPC)
	for i := range 20 {
		if out := <-m.begin(put(string(rune('a'+i)), string(make([]byte, testSegment/2)))); out.err != nil {
			require.Equal(f.t, problem.DiskFull, out.code())
			return
		}
	}
	require.FailNow(f.t, "the disk was never full")
}

func TestFullDiskOfAPrimary(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("before", "v")
		fillDisk(f, a)
		require.True(t, a.replica.Full())
		got, err := a.read("before")
		require.NoError(t, err)
		require.Equal(t, "v", got)
		require.Equal(t, []string{"a", "b"}, f.registry.inSync())

		a.replica.CheckDiskSpace()
		require.True(t, a.replica.Full(), "there is none yet")
		a.disk.Heal("journal prepare")
		time.Sleep(2 * time.Second)
		a.replica.CheckDiskSpace()
		require.False(t, a.replica.Full())
		a.write("after", "v")
		f.sameState(a, b)
	})
}

// With every disk full, each replica can be killed, started again and promoted. Reads go
// on, and writes do when there is room.
func TestFullDisksEverywhere(t *testing.T) {
	for name, copying := range map[string]bool{"in place": false, "copy on write": true} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, nil, func(t *testing.T, f *fixture) {
				f.copying = copying
				f.addMember("a")
				f.addMember("b")
				a, b := f.member("a"), f.member("b")
				f.registry.promote("a")
				f.registry.waitInSync("a", "b")
				a.write("before", "v")
				time.Sleep(time.Second) // the next segments are there
				a.mem.SetCapacity(a.mem.Used())
				b.mem.SetCapacity(b.mem.Used())
				writeUntilFull(f, a)
				require.Equal(t, []string{"a", "b"}, f.registry.inSync())
				f.registry.promote("b")
				f.registry.waitInSync("a", "b")
				f.net.CutBoth("a", "b")
				f.registry.waitInSync("b")
				f.net.HealAll()
				f.registry.waitInSync("a", "b")
				f.registry.promote("a")
				f.registry.waitInSync("a", "b")

				for range 3 {
					a.crash()
					f.registry.promote(b.name, a.name)
					f.registry.waitInSync(b.name)
					servesWithAFullDisk(f, b)
					a.start()
					f.registry.waitInSync("a", "b")
					servesWithAFullDisk(f, b)
					require.Equal(t, []string{"a", "b"}, f.registry.inSync())
					a, b = b, a
				}
				a.mem.SetCapacity(0)
				b.mem.SetCapacity(0)
				time.Sleep(5 * time.Second)
				a.write("after", "v")
				f.registry.waitInSync("a", "b")
				f.sameState(a, b)
			})
		})
	}
}

// Whether there is room for a record shows when it is written where the file system
// copies what is overwritten. One that is refused then is nowhere.
func TestARecordThatIsRefusedWhenItIsWritten(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.copying = true
		f.addMember("a")
		f.addMember("b")
		a, b := f.member("a"), f.member("b")
		f.registry.promote("a")
		f.registry.waitInSync("a", "b")
		a.write("before", "v")
		f.sameState(a, b)
		last := b.journal.Last()
		a.mem.SetCapacity(1)
		for range 3 {
			require.Equal(t, problem.DiskFull, (<-a.begin(put("refused", "v"))).code())
			time.Sleep(time.Second)
		}
		require.Equal(t, last, b.journal.Last())
		require.Equal(t, []string{"a", "b"}, f.registry.inSync())
		a.mem.SetCapacity(0)
		time.Sleep(2 * time.Second)
		a.replica.CheckDiskSpace()
		a.write("after", "v")
		f.sameState(a, b)
		require.Empty(t, b.has("refused"))

		b.mem.SetCapacity(1)
		a.write("alone", "v")
		require.Equal(t, []string{"a"}, f.registry.inSync())
		require.Contains(t, f.registry.reasons(), string(problem.DiskFull))
		b.mem.SetCapacity(0)
		f.registry.waitInSync("a", "b")
		f.sameState(a, b)
	})
}

// writeUntilFull writes until the member refuses it, and sees that it says why.
func writeUntilFull(f *fixture, m *member) {
	f.t.Helper()
	for _, size := range []int{2000, 100, 1} {
		var out outcome
		for i := 0; out.err == nil; i++ {
			require.Less(f.t, i, 1000, "the disk is never full")
			out = <-m.begin(put(fmt.Sprint(i%3), strings.Repeat("v", size)))
		}
		require.Equal(f.t, problem.DiskFull, out.code())
		require.True(f.t, m.replica.Full())
	}
}

func servesWithAFullDisk(f *fixture, m *member) {
	f.t.Helper()
	got, err := m.read("before")
	require.NoError(f.t, err)
	require.Equal(f.t, "v", got)
	writeUntilFull(f, m)
	got, err = m.read("before")
	require.NoError(f.t, err)
	require.Equal(f.t, "v", got)
}

// While a disk takes long over the room for the next batch, no request waits beyond the hold,
// nor beyond the end of the epoch.
func TestADiskThatMakesNoRoomInTime(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		release := a.disk.Stall("journal prepare")
		var waits <-chan outcome
		for i := 0; waits == nil; i++ {
			require.Less(t, i, 20, "the disk is never asked for room")
			start := a.begin(put(string(rune('a'+i)), string(make([]byte, testSegment/2))))
			select {
			case out := <-start:
				require.NoError(t, out.err)
			case <-time.After(time.Second):
				waits = start
			}
		}
		time.Sleep(time.Second)
		later := a.begin(put("later", "v"))
		out := <-waits
		require.Equal(t, problem.Overloaded, out.code())
		require.InDelta(t, (10 * time.Second).Seconds(), out.took.Seconds(), 0.2)
		f.registry.promote("b", "a")
		out = <-later
		require.Equal(t, problem.NotPrimary, out.code())
		require.Less(t, out.took, 9*time.Second)
		release()
		f.registry.waitInSync("a", "b")
		f.sameState(a, b)
		require.Empty(t, b.has("later"), "it was never begun")
	})
}

// A standby without room says so, is removed at once, and does not come back
// before it has some.
func TestFullDiskOfAStandby(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.disk.FailAlways("journal prepare", syscall.ENOSPC)
		for i := range 6 {
			out := <-a.begin(put(string(rune('a'+i)), string(make([]byte, testSegment/2))))
			require.NoError(t, out.err)
			require.Less(t, out.took, 50*time.Millisecond)
		}
		require.Equal(t, []string{"a"}, f.registry.inSync())
		require.Contains(t, f.registry.reasons(), string(problem.DiskFull))
		time.Sleep(10 * time.Second)
		require.False(t, a.replica.Status().Peers[0].Connected)
		b.disk.Heal("journal prepare")
		f.registry.waitInSync("a", "b")
		f.sameState(a, b)
	})
}

// A standby that has no room for a snapshot does not have it sent without end.
func TestNoRoomForASnapshot(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.crash()
		f.registry.waitInSync("a")
		trimmed(f, a)
		b.disk.FailAlways("journal install", syscall.ENOSPC)
		b.start()
		time.Sleep(time.Minute)
		require.Positive(t, holdsOf(a))
		require.Less(t, holdsOf(a), 12, "snapshots sent within holdFor")
		require.Contains(t, b.replica.Status().Fault, "no space left on device")
		b.disk.Heal("journal install")
		time.Sleep(maxRefetchDelay)
		f.registry.waitInSync("a", "b")
		require.Empty(t, b.replica.Status().Fault)
		f.sameState(a, b)
	})
}

// A failed sync is never acknowledged and never tried again; the node resigns,
// and what is on its disk counts for nothing.
func TestFailedSyncOfAPrimary(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("before", "v")
		a.disk.Fail("journal sync", 1, syscall.EIO)
		calls := a.disk.Calls("journal sync")
		out := <-a.begin(put("k", "v"))
		require.Equal(t, problem.OutcomeUnknown, out.code())
		require.ErrorIs(t, <-a.ended, syscall.EIO)
		require.Equal(t, calls+1, a.disk.Calls("journal sync"))
		a.gone()
		require.NotEmpty(t, a.open().Corrupt)
		require.NoError(t, a.dir.Close())
		f.registry.promote("b", "a")
		f.registry.waitInSync("b")
		require.Equal(t, "v", b.has("before"))
	})
}

func TestFailedSyncOfAStandby(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.disk.Fail("journal sync", 1, syscall.EIO)
		out := <-a.begin(put("k", "v"))
		require.NoError(t, out.err)
		require.Less(t, out.took, 50*time.Millisecond, "it says so, and is removed at once")
		require.Contains(t, f.registry.reasons(), "its disk has failed")
		require.ErrorIs(t, <-b.ended, syscall.EIO)
		b.gone()
		require.NotEmpty(t, b.open().Corrupt)
		require.NoError(t, b.dir.Close())
	})
}

// One error at any file operation of a snapshot's installation, whether the operation
// was carried out or not: the standby gets in sync by itself, or ends and does so when
// it is started again.
func TestOneErrorWhileASnapshotIsInstalled(t *testing.T) {
	testsize.FullOnly(t)
	for _, late := range []bool{false, true} {
		for n, met := 1, true; met; n++ {
			t.Run(fmt.Sprintf("operation %d, late %v", n, late), func(t *testing.T) {
				inPair(t, func(t *testing.T, f *fixture, a, b *member) {
					b.crash()
					f.registry.waitInSync("a")
					trimmed(f, a)
					faulty := b.disk
					if late {
						b.disk.FailLate("journal install", n, syscall.EIO)
					} else {
						b.disk.Fail("journal install", n, syscall.EIO)
					}
					b.start()
					select {
					case err := <-b.ended:
						require.ErrorIs(t, err, syscall.EIO)
						b.gone()
						b.start()
					case <-time.After(time.Minute):
					}
					f.registry.waitInSync("a", "b")
					a.write("after", "v")
					b.crash()
					b.start()
					f.registry.waitInSync("a", "b")
					f.sameState(a, b)
					met = faulty.Calls("journal install") >= n
				})
			})
		}
	}
}

// While a disk hangs, everything that needs none of it goes on.
func TestStalledDiskOfAPrimary(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("before", "v")
		release := a.disk.Stall("journal sync")
		stuck := a.begin(put("stuck", "v"))
		time.Sleep(3 * time.Second)
		require.Empty(t, stuck)
		require.GreaterOrEqual(t, a.replica.Unsynced(), 3*time.Second)
		require.True(t, a.replica.Status().Serving)
		require.NoError(t, a.replica.Alive())
		got, err := a.read("before")
		require.NoError(t, err)
		require.Equal(t, "v", got)
		require.Empty(t, a.has("stuck"))
		release()
		require.NoError(t, (<-stuck).err)
		require.Zero(t, a.replica.Unsynced())
	})
}

// The reader of a stream is never behind the disk: confirms are answered while a
// standby's disk hangs, and reads go on until it is removed.
func TestStalledDiskOfAStandby(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("before", "v")
		release := b.disk.Stall("journal sync")
		write := a.begin(put("k", "v"))
		start := time.Now()
		got, err := a.read("before")
		require.NoError(t, err)
		require.Equal(t, "v", got)
		require.Zero(t, time.Since(start))
		require.Equal(t, []string{"a", "b"}, f.registry.inSync())
		out := <-write
		require.NoError(t, out.err)
		require.InDelta(t, 0.5, out.took.Seconds(), 0.03)
		require.Contains(t, f.registry.reasons(), "its answer is overdue")
		require.NoError(t, b.replica.Alive())
		release()
		f.registry.waitInSync("a", "b")
		f.sameState(a, b)
	})
}
