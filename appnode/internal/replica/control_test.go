package replica

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"sync"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/testkit/memnet"
)

// Each new lease wakes the control loop. That must not put off its ticks, which are rarer at a node with many maps.
func TestNewLeasesDoNotPutOffTicks(t *testing.T) {
	for name, check := range map[string]func(t *testing.T, f *fixture, a *member){
		"a key ends on time": func(t *testing.T, _ *fixture, a *member) {
			a.keep("k", time.Second)
			require.LessOrEqual(t, a.holds("k"), time.Second+late)
		},
		"a silent standby is removed": func(t *testing.T, f *fixture, a *member) {
			f.net.SetLink("b", "a", memnet.Link{Delay: time.Minute})
			time.Sleep(2 * a.replica.opts.Config.AckTimeout)
			require.Equal(t, []string{"a"}, f.registry.inSync())
		},
	} {
		t.Run(name, func(t *testing.T) {
			inPair(t, func(t *testing.T, f *fixture, a, _ *member) {
				a.replica.opts.Siblings.replicas.Store(protocol.MaxMaps)
				var writers sync.WaitGroup
				defer writers.Wait()
				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()
				writers.Go(func() {
					for i := 0; wake.Sleep(ctx, 20*time.Millisecond) == nil; i++ {
						writers.Go(func() {
							a.send(ctx, &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: fmt.Sprint("load-", i), TTL: time.Hour}}})
						})
					}
				})
				check(t, f, a)
			})
		})
	}
}

// apart makes a call on a goroutine of its own, as the replica does. A broken invariant then
// ends the process at once: on the test's goroutine, the end of the test would wait for locks
// that the test holds.
func apart[T any](call func() T) T {
	done := make(chan T, 1)
	go func() { done <- call() }()
	return <-done
}

// What was judged in an epoch that ended before it was appended leaves no trace.
func TestNothingIsAppendedAfterTheLeadership(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		over := a.replica.primary.current
		synctest.Wait() // the writer rests, so that the test can judge in its place
		w := &write{txn: put("late", "v"), queuedAt: time.Now(), done: make(chan writeResult, 1)}
		batch, _, err := over.evaluate([]*write{w}, make([]byte, journal.BatchHeaderSize))
		require.NoError(t, err)
		f.registry.promote("b")
		f.registry.waitInSync("a", "b")
		last := a.replica.Status().Position
		require.Error(t, apart(func() error { return over.append(batch) }))
		require.Len(t, w.done, 1)
		require.Equal(t, problem.NotPrimary, problem.CodeOf((<-w.done).err))
		require.Equal(t, last, a.replica.Status().Position)
		require.Equal(t, last, a.journal.Last())
	})
}

// Records that were received in one epoch and waited into the next are dropped.
func TestRecordsThatWaitedIntoTheNextEpoch(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.write("k", "v")
		stream := b.replica.standby.stream
		f.registry.promote("a")
		f.registry.waitInSync("a", "b")
		last := b.journal.Last()
		late := journal.AppendRecord(make([]byte, journal.BatchHeaderSize), &journal.Record{Epoch: 1, Seq: last.Seq + 1, Kind: journal.EpochStart})
		require.Error(t, apart(func() error { return b.replica.standby.syncBatch(stream, late) }))
		at := protocol.Position{Epoch: last.Epoch, Seq: last.Seq + 1}
		late = journal.AppendRecord(make([]byte, journal.BatchHeaderSize), &journal.Record{Epoch: at.Epoch, Seq: at.Seq, Kind: journal.EpochStart})
		stream.epoch = at.Epoch // as if it had learnt of it on the old connection
		require.Error(t, apart(func() error { return b.replica.standby.syncBatch(stream, late) }))
		require.Equal(t, last, b.journal.Last())
		require.Equal(t, last, b.replica.Status().Position)
	})
}

// An epoch counts only once it is on the disk, and then for ever.
func TestAnEpochIsDurableBeforeItIsUsed(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		release := b.disk.Stall("datadir")
		f.registry.promote("b", "a")
		time.Sleep(time.Second)
		require.False(t, b.replica.Status().Serving)
		require.EqualValues(t, 1, b.dir.AcceptedEpoch(0))
		release()
		f.eventually("it serves", func() bool { return b.replica.Status().Serving })
		require.EqualValues(t, 2, b.dir.AcceptedEpoch(0))
		b.crash()
		b.open()
		require.EqualValues(t, 2, b.dir.AcceptedEpoch(0), "it is kept")
		require.NoError(t, b.journal.Close())
		require.NoError(t, b.dir.Close())
	})
}

// An epoch that cannot be made durable is not used at all.
func TestAnEpochThatCannotBeKept(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.disk.FailAlways("datadir", syscall.EIO)
		f.registry.promote("b", "a")
		require.ErrorContains(t, <-b.ended, "persist epoch 2")
		b.gone()
	})
}

// outOfSync takes b out of the in-sync set. Its stream goes on, and a writes
// without it.
func outOfSync(f *fixture, b *member) {
	f.registry.apply(registry.Command{SetMaintenance: &registry.SetMaintenance{Node: b.name, On: true}})
	f.registry.waitInSync("a")
}

// A snapshot takes the place of what is here only if it can be read, is this map's, and not
// older than what is known to be committed.
func TestSnapshotsThatAreNotInstalled(t *testing.T) {
	for name, change := range map[string]func(m *journal.Meta){
		"belongs to cluster other": func(m *journal.Meta) { m.Cluster = "other" },
		"before commit seq":        func(*journal.Meta) {},
		"corrupt state":            func(*journal.Meta) {},
	} {
		t.Run(name, func(t *testing.T) {
			inPair(t, func(t *testing.T, f *fixture, a, b *member) {
				a.write("k", "old")
				view := a.replica.published.view.Load()
				a.write("k", "new")
				f.sameState(a, b)
				if name != "before commit seq" {
					view = a.replica.published.view.Load()
				}
				meta := a.replica.snapshots.meta(view)
				change(&meta)
				var snapshot bytes.Buffer
				encode := view.EncodeTo
				if name == "corrupt state" {
					encode = func(w io.Writer) error { // with a right checksum, as by a primary that has written it wrong
						_, err := w.Write([]byte{2, 99, 0})
						return err
					}
				}
				require.NoError(t, a.journal.StreamSnapshot(&snapshot, 0, meta, encode))
				require.ErrorContains(t, apart(func() error { return b.replica.records.install(&snapshot) }), name)
				f.sameState(a, b)
				require.Equal(t, "new", b.has("k"))
				require.Equal(t, a.journal.Last(), b.journal.Last())
			})
		})
	}
}
