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

func TestStandby_ReplicatesWrites(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		out := a.write("k", "v")
		require.Equal(t, 2, out.Replicas)
		require.Equal(t, kv.Revision(2), out.Revision)
		f.requireSameState(a, b)
		require.Equal(t, "v", b.appliedValue("k"))
		require.Equal(t, protocol.StateStandby, b.replica.Status().State)
		require.Equal(t, protocol.StatePrimary, a.replica.Status().State)
	})
}

func TestStandby_CatchesUpFromMemory(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.crash()
		f.registry.waitInSync("a")
		a.fill("meanwhile", 40<<10)
		b.start()
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
	})
}

// A newly promoted primary has no records in memory, so its standby catches up entirely from the journal.
func TestStandby_CatchesUpFromJournal(t *testing.T) {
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
		f.requireSameState(a, b)
		require.EqualValues(t, 1, b.journal.First(), "it has the whole history")
	})
}

// If the primary cannot read its journal, it sends a snapshot instead.
func TestStandby_FallsBackToSnapshotOnReadError(t *testing.T) {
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
		f.requireSameState(a, b)
		require.Greater(t, b.journal.First(), protocol.Seq(1), "the journal must start at a snapshot")
	})
}

// More than the in-memory window was written while the standby was down.
func TestStandby_CatchesUpBeyondMemoryWindow(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.crash()
		f.registry.waitInSync("a")
		value := fmt.Sprintf("%0*d", 900<<10, 0)
		for i := range 12 {
			a.write(fmt.Sprintf("big-%d", i%3), value)
		}
		b.start()
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
	})
}

// writeUntilTrimmed writes to m until the start of its journal has been trimmed.
func writeUntilTrimmed(f *fixture, m *member) {
	for i := 0; m.journal.First() == 1; i++ {
		m.fill(fmt.Sprintf("fill-%d", i%2), testSnapshot)
		time.Sleep(2 * snapshotCheckInterval)
		require.Less(f.t, i, 10)
	}
}

// A standby reports no fault while it fetches a snapshot, even if it failed to reach the primary earlier.
func TestStandby_ReportsNoFaultDuringSnapshot(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.crash()
		f.registry.waitInSync("a")
		writeUntilTrimmed(f, a)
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

func TestStandby_FetchesSnapshot(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.crash()
		f.registry.waitInSync("a")
		writeUntilTrimmed(f, a)
		b.start()
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
		require.Greater(t, b.journal.First(), protocol.Seq(1), "the journal must start at the snapshot")
		a.write("after", "v")
		b.crash()
		b.start()
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
	})
}

// The receiver crashes during a transfer. It restarts with its previous state and fetches a new snapshot.
func TestTransfer_SurvivesReceiverCrash(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("old", "v")
		a.write("newer", "v") // Its header marks the previous record as committed.
		f.requireSameState(a, b)
		b.crash()
		f.registry.waitInSync("a")
		writeUntilTrimmed(f, a)
		f.net.SetLink("a", "b", memnet.Link{Rate: 20 << 10})
		b.start()
		time.Sleep(2 * time.Second)
		require.Equal(t, "v", b.appliedValue("old"))
		require.Less(t, b.replica.Status().Position.Seq, a.replica.Status().Position.Seq, "the transfer must be in progress")
		require.Empty(t, b.appliedValue("fill-0-0"), "a partial snapshot must not be visible")
		b.crash()
		f.net.HealAll()
		b.start()
		require.Equal(t, "v", b.appliedValue("old"), "the old state must remain until the snapshot is verified")
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
	})
}

// The sender crashes during a transfer and resumes in a new epoch.
func TestTransfer_SurvivesSenderCrash(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("old", "v")
		a.write("newer", "v") // Its header marks the previous record as committed.
		f.requireSameState(a, b)
		b.crash()
		f.registry.waitInSync("a")
		writeUntilTrimmed(f, a)
		f.net.SetLink("a", "b", memnet.Link{Rate: 20 << 10})
		b.start()
		time.Sleep(2 * time.Second)
		a.crash()
		time.Sleep(time.Second)
		require.Equal(t, "v", b.appliedValue("old"))
		f.net.HealAll()
		a.start()
		f.registry.promote("a")
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
	})
}

// A transfer that stalls on a half-open connection times out.
func TestTransfer_TimesOutOnDeadConnection(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.crash()
		f.registry.waitInSync("a")
		writeUntilTrimmed(f, a)
		f.net.SetLink("a", "b", memnet.Link{Rate: 20 << 10})
		b.start()
		time.Sleep(time.Second)
		f.net.CutBoth("a", "b") // The connection stays open but delivers nothing.
		dials := b.dials.Load()
		time.Sleep(streamIdleTimeout - 100*time.Millisecond)
		require.Equal(t, dials, b.dials.Load())
		time.Sleep(200*time.Millisecond + minRefetchDelay)
		require.Greater(t, b.dials.Load(), dials)
		f.net.HealAll()
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
	})
}

// A primary may take a long time to start sending a map with a long history. The standby tolerates that, but not a
// stall during the transfer.
func TestDeadlineConn_AllowsSlowFirstByte(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, server := net.Pipe()
		defer client.Close()
		defer server.Close()
		conn := &deadlineConn{Conn: client, timeout: streamIdleTimeout}
		go func() {
			time.Sleep(snapshotStallTimeout - time.Second)
			_, _ = server.Write([]byte("begun"))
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

// Records that only the old primary has are quarantined when it rejoins, whether or not it restarted.
func TestStandby_QuarantinesDivergentTail(t *testing.T) {
	for _, restarted := range []bool{false, true} {
		t.Run(fmt.Sprintf("restarted %v", restarted), func(t *testing.T) {
			withPair(t, func(t *testing.T, f *fixture, a, b *member) {
				a.write("both", "v")
				f.registry.setPartitioned("a", true)
				f.net.CutBoth("a", "b")
				lost := a.sendAsync(put("tail", "v"))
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
				f.registry.setPartitioned("a", false)
				out := <-lost
				require.Error(t, out.err)
				f.registry.waitInSync("a", "b")
				f.requireSameState(a, b)
				require.Empty(t, a.appliedValue("tail"))
				files, err := a.disk.ReadDir("test", a.dir.MapDir(0)+"/aside")
				require.NoError(t, err)
				require.Len(t, files, 1, "the tail must be quarantined")
			})
		})
	}
}

// A standby without space to quarantine its tail reports a full disk and retries once a second, without redialing the
// primary in a tight loop.
func TestStandby_BacksOffWithoutQuarantineSpace(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("both", "v")
		f.registry.setPartitioned("a", true)
		f.net.CutBoth("a", "b")
		lost := a.sendAsync(put("tail", "v"))
		f.registry.promote("b", "a")
		f.registry.waitInSync("b")
		a.disk.FailAlways("journal aside", syscall.ENOSPC)
		f.net.HealAll()
		f.registry.setPartitioned("a", false)
		require.Error(t, (<-lost).err)
		time.Sleep(2 * time.Second)
		for range 10 {
			dials := a.dials.Load()
			time.Sleep(spaceCheckInterval + 100*time.Millisecond)
			require.LessOrEqual(t, a.dials.Load()-dials, int64(2))
			a.replica.CheckDiskSpace()
			require.True(t, a.replica.IsDiskFull(), "there is space only for records")
		}
		a.disk.Heal("journal aside")
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
		a.replica.CheckDiskSpace()
		require.False(t, a.replica.IsDiskFull())
	})
}

// A new primary's records beyond its known commit seq are committed with its epoch, and are invisible until then.
func TestPromotion_CommitsUncommittedTail(t *testing.T) {
	withTrio(t, func(t *testing.T, f *fixture, a, b, c *member) {
		f.net.CutBoth("a", "c")
		tail := a.sendAsync(put("tail", "v")) // on a and b, but not acknowledged by c
		require.Equal(t, a.replica.Status().Position.Seq, b.replica.Status().Durable)
		require.Empty(t, b.appliedValue("tail"), "uncommitted records must not be visible")
		f.registry.setPartitioned("a", true)
		a.crash()
		require.Equal(t, "outcome_unknown", string((<-tail).code()))
		f.registry.promote("b", "a")
		f.registry.waitInSync("b", "c")
		require.Equal(t, "v", b.appliedValue("tail"))
		f.requireSameState(b, c)
	})
}

// A standby that is unaware of a forced failover has different records at the same seqs. The new history has higher
// revisions, which stops the standby from serving a linearizable read from the old one.
func TestStandbyRead_ChecksRevisionOfCommit(t *testing.T) {
	withPair(t, func(t *testing.T, _ *fixture, a, b *member) {
		a.write("k", "v")
		time.Sleep(time.Second) // Wait until the standby learns of the commit.
		published := b.replica.published.view.Load()
		// read serves a linearizable read on b as if the primary had responded with commit.
		read := func(commit kv.Header) error {
			q := &commitQuery{done: make(chan struct{}), commit: commit}
			close(q.done)
			core := b.replica.core.lock()
			b.replica.standby.query = q
			core.unlock()
			_, err := b.replica.standby.readConfirmed(t.Context())
			b.replica.standby.popQuery()
			return err
		}
		header := kv.Header{Seq: published.Position().Seq, Revision: published.Revision()}
		require.NoError(t, read(header))
		header.Revision++
		require.Equal(t, problem.Overloaded, problem.CodeOf(read(header)))
	})
}
