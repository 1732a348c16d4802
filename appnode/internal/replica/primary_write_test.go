package replica

import (
	"fmt"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

// fillDisk writes to m until its disk is full.
func fillDisk(f *fixture, m *member) {
	m.disk.FailAlways("journal prepare", syscall.ENOSPC)
	for i := range 20 {
		if out := <-m.sendAsync(put(string(rune('a'+i)), string(make([]byte, testSegment/2)))); out.err != nil {
			require.Equal(f.t, problem.DiskFull, out.code())
			return
		}
	}
	require.FailNow(f.t, "the disk was never full")
}

func TestFullDisk_PrimaryRejectsWrites(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("before", "v")
		fillDisk(f, a)
		require.True(t, a.replica.IsDiskFull())
		got, err := a.read("before")
		require.NoError(t, err)
		require.Equal(t, "v", got)
		require.Equal(t, []string{"a", "b"}, f.registry.inSync())

		a.replica.CheckDiskSpace()
		require.True(t, a.replica.IsDiskFull(), "no space was freed yet")
		a.disk.Heal("journal prepare")
		time.Sleep(2 * time.Second)
		a.replica.CheckDiskSpace()
		require.False(t, a.replica.IsDiskFull())
		a.write("after", "v")
		f.requireSameState(a, b)
	})
}

// With every disk full, each replica can still be killed, restarted and promoted. Reads continue, and writes resume
// once space is freed.
func TestFullDisk_OnAllMembersAllowsFailover(t *testing.T) {
	for name, copyOnWrite := range map[string]bool{"in place": false, "copy on write": true} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, nil, func(t *testing.T, f *fixture) {
				f.copyOnWrite = copyOnWrite
				f.addMember("a")
				f.addMember("b")
				a, b := f.member("a"), f.member("b")
				f.registry.promote("a")
				f.registry.waitInSync("a", "b")
				a.write("before", "v")
				time.Sleep(time.Second) // Wait until the next segments are preallocated.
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
					requireServesOnFullDisk(f, b)
					a.start()
					f.registry.waitInSync("a", "b")
					requireServesOnFullDisk(f, b)
					require.Equal(t, []string{"a", "b"}, f.registry.inSync())
					a, b = b, a
				}
				a.mem.SetCapacity(0)
				b.mem.SetCapacity(0)
				time.Sleep(5 * time.Second)
				a.write("after", "v")
				f.registry.waitInSync("a", "b")
				f.requireSameState(a, b)
			})
		})
	}
}

// On a copy-on-write file system, lack of space shows only when a record is written. A record rejected at that point
// must not appear anywhere.
func TestFullDisk_RejectedRecordIsNotReplicated(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.copyOnWrite = true
		f.addMember("a")
		f.addMember("b")
		a, b := f.member("a"), f.member("b")
		f.registry.promote("a")
		f.registry.waitInSync("a", "b")
		a.write("before", "v")
		f.requireSameState(a, b)
		last := b.journal.Last()
		a.mem.SetCapacity(1)
		for range 3 {
			require.Equal(t, problem.DiskFull, (<-a.sendAsync(put("refused", "v"))).code())
			time.Sleep(time.Second)
		}
		require.Equal(t, last, b.journal.Last())
		require.Equal(t, []string{"a", "b"}, f.registry.inSync())
		a.mem.SetCapacity(0)
		time.Sleep(2 * time.Second)
		a.replica.CheckDiskSpace()
		a.write("after", "v")
		f.requireSameState(a, b)
		require.Empty(t, b.appliedValue("refused"))

		b.mem.SetCapacity(1)
		a.write("alone", "v")
		require.Equal(t, []string{"a"}, f.registry.inSync())
		require.Contains(t, f.registry.reasons(), string(problem.DiskFull))
		b.mem.SetCapacity(0)
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
	})
}

// writeUntilFull writes until m rejects a write, and checks that it reports a full disk.
func writeUntilFull(f *fixture, m *member) {
	f.t.Helper()
	for _, size := range []int{2000, 100, 1} {
		var out outcome
		for i := 0; out.err == nil; i++ {
			require.Less(f.t, i, 1000, "the disk is never full")
			out = <-m.sendAsync(put(fmt.Sprint(i%3), strings.Repeat("v", size)))
		}
		require.Equal(f.t, problem.DiskFull, out.code())
		require.True(f.t, m.replica.IsDiskFull())
	}
}

func requireServesOnFullDisk(f *fixture, m *member) {
	f.t.Helper()
	got, err := m.read("before")
	require.NoError(f.t, err)
	require.Equal(f.t, "v", got)
	writeUntilFull(f, m)
	got, err = m.read("before")
	require.NoError(f.t, err)
	require.Equal(f.t, "v", got)
}

// While preallocation for the next batch is stalled, no request waits beyond its timeout or the end of the epoch.
func TestStalledPreallocation_BoundsRequestWait(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		release := a.disk.Stall("journal prepare")
		var blocked <-chan outcome
		for i := 0; blocked == nil; i++ {
			require.Less(t, i, 20, "preallocation never blocks a write")
			done := a.sendAsync(put(string(rune('a'+i)), string(make([]byte, testSegment/2))))
			select {
			case out := <-done:
				require.NoError(t, out.err)
			case <-time.After(time.Second):
				blocked = done
			}
		}
		time.Sleep(time.Second)
		later := a.sendAsync(put("later", "v"))
		out := <-blocked
		require.Equal(t, problem.Overloaded, out.code())
		require.InDelta(t, (10 * time.Second).Seconds(), out.latency.Seconds(), 0.2)
		f.registry.promote("b", "a")
		out = <-later
		require.Equal(t, problem.NotPrimary, out.code())
		require.Less(t, out.latency, 9*time.Second)
		release()
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
		require.Empty(t, b.appliedValue("later"), "the write was never started")
	})
}

// A standby with a full disk reports it, is removed immediately, and does not rejoin until it has space.
func TestFullDisk_StandbyLeavesInSyncSet(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.disk.FailAlways("journal prepare", syscall.ENOSPC)
		for i := range 6 {
			out := <-a.sendAsync(put(string(rune('a'+i)), string(make([]byte, testSegment/2))))
			require.NoError(t, out.err)
			require.Less(t, out.latency, 50*time.Millisecond)
		}
		require.Equal(t, []string{"a"}, f.registry.inSync())
		require.Contains(t, f.registry.reasons(), string(problem.DiskFull))
		time.Sleep(10 * time.Second)
		require.False(t, a.replica.Status().Peers[0].Connected)
		b.disk.Heal("journal prepare")
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
	})
}

// A standby without space for a snapshot does not refetch it in a tight loop.
func TestFullDisk_BacksOffSnapshotFetch(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.crash()
		f.registry.waitInSync("a")
		writeUntilTrimmed(f, a)
		b.disk.FailAlways("journal install", syscall.ENOSPC)
		b.start()
		time.Sleep(time.Minute)
		require.Positive(t, retentionCount(a))
		require.Less(t, retentionCount(a), 12, "snapshots sent within installTimeout")
		require.Contains(t, b.replica.Status().Fault, "no space left on device")
		b.disk.Heal("journal install")
		time.Sleep(maxRefetchDelay)
		f.registry.waitInSync("a", "b")
		require.Empty(t, b.replica.Status().Fault)
		f.requireSameState(a, b)
	})
}

// A failed fsync is never acknowledged or retried. The node resigns, and its data is no longer trusted.
func TestSyncError_StopsPrimary(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("before", "v")
		a.disk.Fail("journal sync", 1, syscall.EIO)
		calls := a.disk.Calls("journal sync")
		out := <-a.sendAsync(put("k", "v"))
		require.Equal(t, problem.OutcomeUnknown, out.code())
		require.ErrorIs(t, <-a.exited, syscall.EIO)
		require.Equal(t, calls+1, a.disk.Calls("journal sync"))
		a.markExited()
		require.NotEmpty(t, a.open().CorruptReason)
		require.NoError(t, a.dir.Close())
		f.registry.promote("b", "a")
		f.registry.waitInSync("b")
		require.Equal(t, "v", b.appliedValue("before"))
	})
}

func TestSyncError_RemovesStandby(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		// The standby may redial before it stops. Without any latency, that connection could overtake its fault report.
		f.net.SetLink("a", "b", memnet.Link{Delay: time.Millisecond})
		f.net.SetLink("b", "a", memnet.Link{Delay: time.Millisecond})

		b.disk.Fail("journal sync", 1, syscall.EIO)
		out := <-a.sendAsync(put("k", "v"))
		require.NoError(t, out.err)
		require.Less(t, out.latency, 50*time.Millisecond, "the standby must be removed immediately")
		require.Contains(t, f.registry.reasons(), "its disk has failed")
		require.ErrorIs(t, <-b.exited, syscall.EIO)
		b.markExited()
		require.NotEmpty(t, b.open().CorruptReason)
		require.NoError(t, b.dir.Close())
	})
}

// After a single error at any file operation of a snapshot installation, whether or not the operation took effect, the
// standby either gets back in sync automatically, or exits and does so after a restart.
func TestSnapshotInstall_RecoversFromErrorAtEveryOperation(t *testing.T) {
	testsize.FullOnly(t)
	for _, failAfterOp := range []bool{false, true} {
		for n, injected := 1, true; injected; n++ {
			t.Run(fmt.Sprintf("operation %d, late %v", n, failAfterOp), func(t *testing.T) {
				withPair(t, func(t *testing.T, f *fixture, a, b *member) {
					b.crash()
					f.registry.waitInSync("a")
					writeUntilTrimmed(f, a)
					faulty := b.disk
					if failAfterOp {
						b.disk.FailLate("journal install", n, syscall.EIO)
					} else {
						b.disk.Fail("journal install", n, syscall.EIO)
					}
					b.start()
					select {
					case err := <-b.exited:
						require.ErrorIs(t, err, syscall.EIO)
						b.markExited()
						b.start()
					case <-time.After(time.Minute):
					}
					f.registry.waitInSync("a", "b")
					a.write("after", "v")
					b.crash()
					b.start()
					f.registry.waitInSync("a", "b")
					f.requireSameState(a, b)
					injected = faulty.Calls("journal install") >= n
				})
			})
		}
	}
}

// Operations that do not need the disk continue while it is stalled.
func TestStalledDisk_PrimaryServesReads(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("before", "v")
		release := a.disk.Stall("journal sync")
		stuck := a.sendAsync(put("stuck", "v"))
		time.Sleep(3 * time.Second)
		require.Empty(t, stuck)
		require.GreaterOrEqual(t, a.replica.StallDuration(), 3*time.Second)
		require.True(t, a.replica.Status().Serving)
		require.NoError(t, a.replica.CheckAlive())
		got, err := a.read("before")
		require.NoError(t, err)
		require.Equal(t, "v", got)
		require.Empty(t, a.appliedValue("stuck"))
		release()
		require.NoError(t, (<-stuck).err)
		require.Zero(t, a.replica.StallDuration())
	})
}

// The stream reader never blocks on the disk, so a standby with a stalled disk still confirms rounds, and reads
// continue until it is removed.
func TestStalledDisk_StandbyConfirmsReads(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("before", "v")
		release := b.disk.Stall("journal sync")
		write := a.sendAsync(put("k", "v"))
		start := time.Now()
		got, err := a.read("before")
		require.NoError(t, err)
		require.Equal(t, "v", got)
		require.Zero(t, time.Since(start))
		require.Equal(t, []string{"a", "b"}, f.registry.inSync())
		out := <-write
		require.NoError(t, out.err)
		require.InDelta(t, 0.5, out.latency.Seconds(), 0.03)
		require.Contains(t, f.registry.reasons(), string(protocol.CauseOverdue))
		require.NoError(t, b.replica.CheckAlive())
		release()
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
	})
}
