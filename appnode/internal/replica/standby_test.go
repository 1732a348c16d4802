package replica

import (
	"fmt"
	"net"
	"os"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
)

func TestStandbyFollows(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		out := a.write("k", "v")
		require.Equal(t, 2, out.Replicas)
		require.Equal(t, kv.Revision(2), out.Revision)
		f.sameState(a, b)
		require.Equal(t, "v", b.has("k"))
		require.Equal(t, protocol.StateStandby, b.replica.Status().State)
		require.Equal(t, protocol.StatePrimary, a.replica.Status().State)
	})
}

func TestStandbyCatchesUpFromMemory(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.crash()
		f.registry.waitInSync("a")
		a.fill("meanwhile", 40<<10)
		b.start()
		f.registry.waitInSync("a", "b")
		f.sameState(a, b)
	})
}

// A primary that has just taken over holds nothing in memory: all that its
// standby lacks comes from the journal.
func TestStandbyCatchesUpFromTheJournal(t *testing.T) {
	withFixture(t, []string{"a", "b"}, func(t *testing.T, f *fixture) {
		a, b := f.member("a"), f.member("b")
		b.stop()
		f.registry.promote("a")
		f.registry.waitInSync("a")
		a.fill("before", 60<<10)
		a.crash()
		a.start()
		f.registry.promote("a")
		f.registry.waitInSync("a")
		b.start()
		f.registry.waitInSync("a", "b")
		f.sameState(a, b)
		require.EqualValues(t, 1, b.journal.First(), "it has the whole history")
	})
}

// What the primary's disk cannot read any more is no way to a second copy: a snapshot
// is.
func TestStandbyIsFilledWhereTheJournalCannotBeRead(t *testing.T) {
	withFixture(t, []string{"a", "b"}, func(t *testing.T, f *fixture) {
		a, b := f.member("a"), f.member("b")
		b.stop()
		f.registry.promote("a")
		f.registry.waitInSync("a")
		a.fill("before", 60<<10)
		a.crash()
		a.start()
		f.registry.promote("a")
		f.registry.waitInSync("a")
		a.disk.FailAlways("journal segment read", syscall.EIO)
		b.start()
		f.registry.waitInSync("a", "b")
		f.sameState(a, b)
		require.Greater(t, b.journal.First(), protocol.Seq(1), "it begins with a snapshot")
	})
}

// More than the window that memory holds was written while the standby was away.
func TestStandbyCatchesUpBeyondMemory(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.crash()
		f.registry.waitInSync("a")
		value := fmt.Sprintf("%0*d", 900<<10, 0)
		for i := range 12 {
			a.write(fmt.Sprintf("big-%d", i%3), value)
		}
		b.start()
		f.registry.waitInSync("a", "b")
		f.sameState(a, b)
	})
}

// trimmed writes until the primary's journal no longer reaches back.
func trimmed(f *fixture, m *member) {
	for i := 0; m.journal.First() == 1; i++ {
		m.fill(fmt.Sprintf("fill-%d", i%2), testSnapshot)
		time.Sleep(2 * snapshotCheckInterval)
		require.Less(f.t, i, 10)
	}
}

// Its status has no trouble while it loads a snapshot, also if it did not reach the primary before.
func TestLoadingASnapshotIsNoTrouble(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.crash()
		f.registry.waitInSync("a")
		trimmed(f, a)
		f.net.CutBoth("a", "b")
		b.start()
		time.Sleep(5 * time.Second)
		require.NotEmpty(t, b.replica.Status().Fault)
		f.net.SetLink("a", "b", memnet.Link{Rate: 100 << 10})
		f.net.HealBoth("a", "b")
		loaded := func() bool { return b.journal.First() > 1 }
		for b.replica.Status().Fault != "" {
			require.False(t, loaded())
			time.Sleep(100 * time.Microsecond)
		}
		require.False(t, loaded())
		for b.replica.Status().State != protocol.StateStandby {
			require.Empty(t, b.replica.Status().Fault)
			time.Sleep(100 * time.Microsecond)
		}
		require.True(t, loaded())
	})
}

func TestStandbyFetchesASnapshot(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.crash()
		f.registry.waitInSync("a")
		trimmed(f, a)
		b.start()
		f.registry.waitInSync("a", "b")
		f.sameState(a, b)
		require.Greater(t, b.journal.First(), protocol.Seq(1), "it begins with the snapshot")
		a.write("after", "v")
		b.crash()
		b.start()
		f.registry.waitInSync("a", "b")
		f.sameState(a, b)
	})
}

// The target dies in the middle of a snapshot: it opens again with what it had,
// and fetches anew.
func TestTargetOfASnapshotDies(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("old", "v")
		a.write("newer", "v") // its header says that the one before is committed
		f.sameState(a, b)
		b.crash()
		f.registry.waitInSync("a")
		trimmed(f, a)
		f.net.SetLink("a", "b", memnet.Link{Rate: 20 << 10})
		b.start()
		time.Sleep(2 * time.Second)
		require.Equal(t, "v", b.has("old"))
		require.Less(t, b.replica.Status().Position.Seq, a.replica.Status().Position.Seq, "it is in the middle of it")
		require.Empty(t, b.has("fill-0-0"), "nothing of a snapshot counts before it is whole")
		b.crash()
		f.net.HealAll()
		b.start()
		require.Equal(t, "v", b.has("old"), "the old copy stays until the new one is verified")
		f.registry.waitInSync("a", "b")
		f.sameState(a, b)
	})
}

// The source dies in the middle of a snapshot, and goes on in another epoch.
func TestSourceOfASnapshotDies(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("old", "v")
		a.write("newer", "v") // its header says that the one before is committed
		f.sameState(a, b)
		b.crash()
		f.registry.waitInSync("a")
		trimmed(f, a)
		f.net.SetLink("a", "b", memnet.Link{Rate: 20 << 10})
		b.start()
		time.Sleep(2 * time.Second)
		a.crash()
		time.Sleep(time.Second)
		require.Equal(t, "v", b.has("old"))
		f.net.HealAll()
		a.start()
		f.registry.promote("a")
		f.registry.waitInSync("a", "b")
		f.sameState(a, b)
	})
}

// A transfer that stalls on a connection that is open and dead is given up.
func TestSnapshotOnADeadConnection(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.crash()
		f.registry.waitInSync("a")
		trimmed(f, a)
		f.net.SetLink("a", "b", memnet.Link{Rate: 20 << 10})
		b.start()
		time.Sleep(time.Second)
		f.net.CutBoth("a", "b") // no end of the connection, and no answer
		dialled := b.dialled.Load()
		time.Sleep(streamIdleTimeout - 100*time.Millisecond)
		require.Equal(t, dialled, b.dialled.Load())
		time.Sleep(200*time.Millisecond + minRefetchDelay)
		require.Greater(t, b.dialled.Load(), dialled)
		f.net.HealAll()
		f.registry.waitInSync("a", "b")
		f.sameState(a, b)
	})
}

// A primary takes long to begin to send a map with a long history. The standby waits for that, and not for a transfer
// that stalls.
func TestASnapshotMayBeginLate(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		here, there := net.Pipe()
		defer here.Close()
		defer there.Close()
		conn := &deadlineConn{Conn: here, timeout: streamIdleTimeout}
		go func() {
			time.Sleep(snapshotStallTimeout - time.Second)
			_, _ = there.Write([]byte("begun"))
		}()
		buf := make([]byte, 10)
		n, err := conn.Read(buf)
		require.NoError(t, err)
		require.Equal(t, "begun", string(buf[:n]))
		start := time.Now()
		_, err = conn.Read(buf)
		require.ErrorIs(t, err, os.ErrDeadlineExceeded)
		require.Equal(t, streamIdleTimeout, time.Since(start))
	})
}

// A tail that only the old primary has is set aside when it comes back, whether
// its process lived on or not.
func TestTailIsSetAside(t *testing.T) {
	for _, restarted := range []bool{false, true} {
		t.Run(fmt.Sprintf("restarted %v", restarted), func(t *testing.T) {
			inPair(t, func(t *testing.T, f *fixture, a, b *member) {
				a.write("both", "v")
				f.registry.mute("a", true)
				f.net.CutBoth("a", "b")
				lost := a.begin(put("tail", "v"))
				time.Sleep(100 * time.Millisecond)
				if restarted {
					a.crash()
				}
				f.registry.promote("b", "a")
				f.registry.waitInSync("b")
				b.write("new", "v")
				f.net.HealAll()
				if restarted {
					a.start()
				}
				f.registry.mute("a", false)
				out := <-lost
				require.Error(t, out.err)
				f.registry.waitInSync("a", "b")
				f.sameState(a, b)
				require.Empty(t, a.has("tail"))
				files, err := a.disk.ReadDir("test", a.dir.MapDir(0)+"/aside")
				require.NoError(t, err)
				require.Len(t, files, 1, "the tail is kept for people")
			})
		})
	}
}

// A disk without room to set the tail aside says that it is full, is tried once a second,
// and does not have the primary dialled without end.
func TestNoRoomForTheTail(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("both", "v")
		f.registry.mute("a", true)
		f.net.CutBoth("a", "b")
		lost := a.begin(put("tail", "v"))
		f.registry.promote("b", "a")
		f.registry.waitInSync("b")
		a.disk.FailAlways("journal aside", syscall.ENOSPC)
		f.net.HealAll()
		f.registry.mute("a", false)
		require.Error(t, (<-lost).err)
		time.Sleep(2 * time.Second)
		for range 10 {
			dialled := a.dialled.Load()
			time.Sleep(spaceCheckInterval + 100*time.Millisecond)
			require.LessOrEqual(t, a.dialled.Load()-dialled, int64(2))
			a.replica.CheckDiskSpace()
			require.True(t, a.replica.Full(), "there is room for records only")
		}
		a.disk.Heal("journal aside")
		f.registry.waitInSync("a", "b")
		f.sameState(a, b)
		a.replica.CheckDiskSpace()
		require.False(t, a.replica.Full())
	})
}

// What a new primary holds beyond the commit seq that it knows is committed
// with its epoch, and not seen before.
func TestUncommittedTailIsPromoted(t *testing.T) {
	inTrio(t, func(t *testing.T, f *fixture, a, b, c *member) {
		f.net.CutBoth("a", "c")
		tail := a.begin(put("tail", "v")) // on a and b, and not acknowledged by c
		require.Equal(t, a.replica.Status().Position.Seq, b.replica.Status().Durable)
		require.Empty(t, b.has("tail"), "what is not committed is not shown")
		f.registry.mute("a", true)
		a.crash()
		require.Equal(t, "outcome_unknown", string((<-tail).code()))
		f.registry.promote("b", "a")
		f.registry.waitInSync("b", "c")
		require.Equal(t, "v", b.has("tail"))
		f.sameState(b, c)
	})
}

// After an override, a standby that has not heard of it has other records with the same seqs. Those of the
// new history have higher revisions, so it does not answer a linearizable read from the old one.
func TestAStandbyComparesTheRevisionOfTheCommit(t *testing.T) {
	inPair(t, func(t *testing.T, _ *fixture, a, b *member) {
		a.write("k", "v")
		time.Sleep(time.Second) // until the standby knows that it is committed
		shown := b.replica.published.view.Load()
		// read answers a linearizable read at b as if the primary had named this state.
		read := func(commit kv.Header) error {
			q := &commitQuery{done: make(chan struct{}), commit: commit}
			close(q.done)
			core := b.replica.core.lock()
			b.replica.standby.query = q
			core.unlock()
			_, err := b.replica.standby.readConfirmed(t.Context())
			b.replica.standby.takeQuery()
			return err
		}
		same := kv.Header{Seq: shown.Position().Seq, Revision: shown.Revision()}
		require.NoError(t, read(same))
		same.Revision++
		require.Equal(t, problem.Overloaded, problem.CodeOf(read(same)))
	})
}
