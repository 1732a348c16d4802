package replica

import (
	"bytes"
	"context"
	"io"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/testkit/memnet"
)

// Each new lease wakes the control loop. That must not delay its ticks, which are less frequent on a node with many
// maps.
func TestControl_NewLeasesDoNotDelayTicks(t *testing.T) {
	for name, check := range map[string]func(t *testing.T, f *fixture, a *member){
		"key expires on time": func(t *testing.T, _ *fixture, a *member) {
			a.putWithLease("k", time.Second)
			require.LessOrEqual(t, a.waitExpired("k"), time.Second+expiryTolerance)
		},
		"unresponsive standby is removed": func(t *testing.T, f *fixture, a *member) {
			f.net.SetLink("b", "a", memnet.Link{Delay: time.Minute})
			time.Sleep(2 * a.replica.opts.Config.AckTimeout)
			require.Equal(t, []string{"a"}, f.registry.inSync())
		},
	} {
		t.Run(name, func(t *testing.T) {
			withPair(t, func(t *testing.T, f *fixture, a, _ *member) {
				a.replica.opts.Shared.replicas.Store(protocol.MaxMaps)
				var writers sync.WaitGroup
				defer writers.Wait()
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				writers.Go(func() {
					for wake.Sleep(ctx, 20*time.Millisecond) == nil {
						writers.Go(func() {
							a.send(ctx, grant(time.Hour))
						})
					}
				})
				check(t, f, a)
			})
		})
	}
}

// inGoroutine runs call on a new goroutine, as the replica would, so that a violated invariant crashes the process
// immediately. On the test's goroutine, cleanup would block on locks that the test holds.
func inGoroutine[T any](call func() T) T {
	done := make(chan T, 1)
	go func() { done <- call() }()
	return <-done
}

// A batch leaves no trace if its epoch ends between evaluation and append.
func TestAppend_FailsAfterEpochEnds(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		oldEpoch := a.replica.primary.current
		synctest.Wait() // Once the writer is idle, the test can evaluate in its place.
		w := &write{txn: put("late", "v"), queuedAt: time.Now(), done: make(chan writeResult, 1)}
		batch, _, err := oldEpoch.evaluate([]*write{w}, make([]byte, journal.BatchHeaderSize))
		require.NoError(t, err)
		f.registry.promote("b")
		f.registry.waitInSync("a", "b")
		last := a.replica.Status().Position
		require.False(t, inGoroutine(func() bool { return oldEpoch.addToOpen(batch) }))
		oldEpoch.seal(batch)
		require.Error(t, inGoroutine(func() error { return oldEpoch.append(batch, func() {}) }))
		require.Len(t, w.done, 1)
		require.Equal(t, problem.NotPrimary, problem.CodeOf((<-w.done).err))
		require.Equal(t, last, a.replica.Status().Position)
		require.Equal(t, last, a.journal.Last())
	})
}

// Records received in one epoch are dropped if they are still pending in the next.
func TestSyncBatch_DropsRecordsOfEarlierEpoch(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("k", "v")
		stream := b.replica.standby.stream
		f.registry.promote("a")
		f.registry.waitInSync("a", "b")
		last := b.journal.Last()
		staleBatch := journal.AppendRecord(make([]byte, journal.BatchHeaderSize), &journal.Record{Epoch: 1, Seq: last.Seq + 1, Kind: journal.EpochStart})
		require.Error(t, inGoroutine(func() error { return b.replica.standby.syncBatch(stream, staleBatch) }))
		at := protocol.Position{Epoch: last.Epoch, Seq: last.Seq + 1}
		staleBatch = journal.AppendRecord(make([]byte, journal.BatchHeaderSize), &journal.Record{Epoch: at.Epoch, Seq: at.Seq, Kind: journal.EpochStart})
		stream.epoch = at.Epoch // as if it had learned of the epoch on the old connection
		require.Error(t, inGoroutine(func() error { return b.replica.standby.syncBatch(stream, staleBatch) }))
		require.Equal(t, last, b.journal.Last())
		require.Equal(t, last, b.replica.Status().Position)
	})
}

// An epoch takes effect only once it is durable, and then permanently.
func TestEpoch_IsDurableBeforeUse(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		release := b.disk.Stall("datadir")
		f.registry.promote("b", "a")
		time.Sleep(time.Second)
		require.False(t, b.replica.Status().Serving)
		require.EqualValues(t, 1, b.dir.AcceptedEpoch(0))
		release()
		f.eventually("b is serving", func() bool { return b.replica.Status().Serving })
		require.EqualValues(t, 2, b.dir.AcceptedEpoch(0))
		b.crash()
		b.open()
		require.EqualValues(t, 2, b.dir.AcceptedEpoch(0), "the epoch must survive a crash")
		require.NoError(t, b.journal.Close())
		require.NoError(t, b.dir.Close())
	})
}

// An epoch that cannot be persisted is never used.
func TestEpoch_PersistFailureStopsReplica(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.disk.FailAlways("datadir", syscall.EIO)
		f.registry.promote("b", "a")
		require.ErrorContains(t, <-b.exited, "persist epoch 2")
		b.markExited()
	})
}

// removeFromInSync removes b from the in-sync set. Its stream continues, but the primary no longer waits for it.
func removeFromInSync(f *fixture, b *member) {
	f.registry.apply(registry.Command{SetMaintenance: &registry.SetMaintenance{Node: b.name, On: true}})
	f.registry.waitInSync("a")
}

// A snapshot replaces the local state only if it is readable, belongs to this map and is not older than the commit seq.
func TestInstall_RejectsInvalidSnapshot(t *testing.T) {
	for name, change := range map[string]func(m *journal.Meta){
		"belongs to cluster other": func(m *journal.Meta) { m.Cluster = "other" },
		"before commit seq":        func(*journal.Meta) {},
		"corrupt state":            func(*journal.Meta) {},
	} {
		t.Run(name, func(t *testing.T) {
			withPair(t, func(t *testing.T, f *fixture, a, b *member) {
				a.write("k", "old")
				view := a.replica.published.view.Load()
				a.write("k", "new")
				f.requireSameState(a, b)
				if name != "before commit seq" {
					view = a.replica.published.view.Load()
				}
				meta := a.replica.snapshots.meta(view)
				change(&meta)
				var snapshot bytes.Buffer
				encode := view.EncodeTo
				if name == "corrupt state" {
					encode = func(w io.Writer) error { // valid checksum, as if the primary had misencoded it
						_, err := w.Write([]byte{2, 99, 0})
						return err
					}
				}
				require.NoError(t, a.journal.StreamSnapshot(&snapshot, 0, meta, encode))
				require.ErrorContains(t, inGoroutine(func() error { return b.replica.records.install(&snapshot) }), name)
				f.requireSameState(a, b)
				require.Equal(t, "new", b.appliedValue("k"))
				require.Equal(t, a.journal.Last(), b.journal.Last())
			})
		})
	}
}
