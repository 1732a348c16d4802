package replica

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/appnode/evaluator"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/redis/offer"
	"understudy.example/pkg/sys/version"
	"understudy.example/pkg/testkit/memnet"
)

// slowContext makes the evaluation of a write take virtual time, because the writer first checks the write's context.
type slowContext struct {
	context.Context
	delay time.Duration
}

func (c slowContext) Err() error {
	time.Sleep(c.delay)
	return nil
}

// withEpoch calls fn with the core lock held. m must be the primary, and its writer must be blocked.
func (m *member) withEpoch(fn func(*primaryEpoch)) {
	core := m.replica.core.lock()
	defer core.unlock()
	fn(m.replica.primary.current)
}

// openWrites returns the number of requests in the open batch.
func (m *member) openWrites() (n int) {
	m.withEpoch(func(e *primaryEpoch) {
		if e.open != nil {
			n = len(e.open.writes)
		}
	})
	return n
}

// stallOverlappedSync leaves m blocked in the fsync of the key "syncing", with a lookahead running. The fsync fails with
// syncErr, if set, once release is called.
func stallOverlappedSync(m *member, syncErr error) (syncing <-chan outcome, release func()) {
	m.disk.Slow("journal sync", time.Millisecond)
	first := m.sendAsync(put("first", "v"))
	syncing = m.sendAsync(put("syncing", "v"))
	release = m.disk.Stall("journal sync")
	if syncErr != nil {
		m.disk.Fail("journal sync", 2, syncErr) // The first is still in progress.
	}

	require.NoError(m.fixture.t, (<-first).err)
	synctest.Wait()
	return syncing, release
}

// closedLoopRate returns the writes per second of clients that each wait for a response and then for up to 1 ms.
func closedLoopRate(m *member, clients int, evaluation time.Duration) int {
	const duration = 500 * time.Millisecond
	ctx := slowContext{context.Background(), evaluation}
	var writes atomic.Int64
	var wg sync.WaitGroup
	start := time.Now()
	for c := range clients {
		wg.Go(func() {
			for i := 0; time.Since(start) < duration; i++ {
				if _, err := m.replica.primary.write(ctx, put(fmt.Sprint(c), "v")); err == nil {
					writes.Add(1)
				}
				time.Sleep(time.Duration((c*31+i*17)%100) * 10 * time.Microsecond)
			}
		})
	}
	wg.Wait()
	return int(time.Duration(writes.Load()) * time.Second / time.Since(start))
}

// With a round trip of 1 ms and an fsync of 2 ms, a writer that does not overlap reaches about 2,650 writes a second.
func TestOverlap_RaisesRate(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		f.net.SetLink("a", "b", memnet.Link{Delay: 500 * time.Microsecond})
		f.net.SetLink("b", "a", memnet.Link{Delay: 500 * time.Microsecond})
		a.disk.Slow("journal sync", 2*time.Millisecond)
		b.disk.Slow("journal sync", 2*time.Millisecond)

		require.Greater(t, closedLoopRate(a, 16, 125*time.Microsecond), 2900)
		f.requireSameState(a, b)
	})
}

func TestOverlap_SparesLoneClient(t *testing.T) {
	withPair(t, func(t *testing.T, _ *fixture, a, _ *member) {
		a.disk.Slow("journal sync", time.Millisecond)
		for range 5 {
			require.Equal(t, time.Millisecond, a.write("k", "v").latency)
			a.withEpoch(func(e *primaryEpoch) { require.False(t, e.overlapPays) })
		}
	})
}

// Requests that arrive one by one during an fsync see each other's effects, stay invisible, and share the next fsync.
func TestOverlap_SharesNextSync(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		syncing, release := stallOverlappedSync(a, nil)
		syncs, sent := a.disk.Calls("journal sync"), a.seq()
		winner := a.sendAsync(create("k", "winner"))
		loser := a.sendAsync(create("k", "loser"))
		other := a.sendAsync(put("other", "v"))
		require.Equal(t, 3, a.openWrites())

		got, err := a.read("k")
		require.NoError(t, err)
		require.Empty(t, got)
		require.Empty(t, loser)
		require.Equal(t, sent, b.seq())

		release()
		for _, done := range []<-chan outcome{syncing, winner, loser, other} {
			require.NoError(t, (<-done).err)
		}
		require.Equal(t, syncs+1, a.disk.Calls("journal sync"))
		require.Equal(t, "winner", a.appliedValue("k"))
		f.requireSameState(a, b)
	})
}

// A slow evaluation does not delay the previous batch, and counts as busy.
func TestOverlap_CommitsDuringEvaluation(t *testing.T) {
	withPair(t, func(t *testing.T, _ *fixture, a, _ *member) {
		syncing, release := stallOverlappedSync(a, nil)
		go a.send(slowContext{context.Background(), 3 * time.Second}, put("slow", "v"))
		synctest.Wait()

		release()
		require.Less(t, (<-syncing).latency, 10*time.Millisecond)
		time.Sleep(2 * time.Second)
		require.GreaterOrEqual(t, a.replica.primary.busySince.age(), 2*time.Second)
		a.write("after", "v")
		require.Equal(t, "v", a.appliedValue("slow"))
	})
}

func TestOverlap_LimitsOpenBatch(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		_, release := stallOverlappedSync(a, nil)
		var pending []<-chan outcome
		for i := range 4 {
			pending = append(pending, a.sendAsync(put(fmt.Sprint(i), strings.Repeat("v", maxBatchBytes/2))))
		}
		require.Equal(t, 2, a.openWrites())

		release()
		for _, done := range pending {
			require.NoError(t, (<-done).err)
		}
		f.requireSameState(a, b)
	})
}

// A full disk undoes all of the open batch, including its lease changes, and none of the batch before it.
func TestOverlap_RollsBackOnFullDisk(t *testing.T) {
	for name, fill := range map[string]func(*member){
		"reservation": func(m *member) { m.replica.primary.space.dataDirLost.Store(true) },
		"write":       func(m *member) { m.disk.FailAlways("journal segment write", syscall.ENOSPC) },
	} {
		t.Run(name, func(t *testing.T) {
			withPair(t, func(t *testing.T, f *fixture, a, b *member) {
				lease := a.putWithLease("leased", 10*time.Second)
				syncing, release := stallOverlappedSync(a, nil)
				pending := []<-chan outcome{
					a.sendAsync(&kv.Txn{Then: []kv.Op{{Kind: kv.OpRevoke, Lease: lease}}}),
					a.sendAsync(create("k", "rejected")),
					a.sendAsync(create("k", "built on it")),
				}
				require.Equal(t, 3, a.openWrites())
				a.withEpoch(func(e *primaryEpoch) { e.evaluator = new(evaluator.Evaluator) })

				fill(a)
				rejection := problem.CodeOf(a.replica.primary.space.writeError())
				release()
				require.NoError(t, (<-syncing).err)
				for _, done := range pending {
					require.Equal(t, rejection, (<-done).code())
				}
				synctest.Wait()
				a.withEpoch(func(e *primaryEpoch) { require.Nil(t, e.evaluator) })

				a.replica.primary.space.dataDirLost.Store(false)
				a.disk.Heal("journal segment write")
				time.Sleep(2 * time.Second)
				require.NoError(t, (<-a.sendAsync(create("k", "after"))).err)
				require.NoError(t, a.renew(lease))
				f.requireSameState(a, b)
				require.Equal(t, "after", b.appliedValue("k"))
				require.Equal(t, "v", b.appliedValue("syncing"))
				leased, _ := b.state().Get("leased")
				require.NotNil(t, leased)
			})
		})
	}
}

func TestOverlap_QuiescesAfterOpenBatch(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		_, release := stallOverlappedSync(a, nil)
		open := a.sendAsync(put("open", "v"))
		require.Equal(t, 1, a.openWrites())

		time.AfterFunc(time.Millisecond, release)
		at, err := a.replica.Quiesce(t.Context(), f.registry.config().Epoch, b.dir.UUID())
		require.NoError(t, err)
		require.NoError(t, (<-open).err)
		require.Equal(t, at, b.journal.Last())
	})
}

func TestOverlap_EndOfEpochDiscardsOpenBatch(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		syncing, release := stallOverlappedSync(a, nil)
		open := a.sendAsync(put("open", "v"))
		require.Equal(t, 1, a.openWrites())

		f.registry.promote("b", "a")
		require.Equal(t, problem.OutcomeUnknown, (<-syncing).code())
		require.Equal(t, problem.NotPrimary, (<-open).code())

		release()
		f.registry.waitInSync("a", "b")
		f.requireSameState(a, b)
		require.Empty(t, a.appliedValue("open"))
	})
}

// An evaluated request may still commit after its timeout. One that arrives later in the stall is never evaluated.
func TestOverlap_TimesOutOpenBatch(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		_, release := stallOverlappedSync(a, nil)
		open := a.sendAsync(put("open", "v"))
		time.Sleep(time.Second)
		late := a.sendAsync(put("late", "v"))

		for code, done := range map[problem.Code]<-chan outcome{problem.OutcomeUnknown: open, problem.Overloaded: late} {
			out := <-done
			require.Equal(t, code, out.code())
			require.InDelta(t, 10, out.latency.Seconds(), 0.2)
		}

		release()
		a.write("after", "v")
		f.requireSameState(a, b)
		require.Equal(t, "v", b.appliedValue("open"))
		require.Empty(t, b.appliedValue("late"))
	})
}

func TestOverlap_FailedSyncDiscardsOpenBatch(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		syncing, release := stallOverlappedSync(a, syscall.EIO)
		open := a.sendAsync(put("open", "v"))
		require.Equal(t, 1, a.openWrites())
		syncs := a.disk.Calls("journal sync")

		release()
		require.Equal(t, problem.OutcomeUnknown, (<-syncing).code())
		require.Equal(t, problem.NotPrimary, (<-open).code())
		require.ErrorIs(t, <-a.exited, syscall.EIO)
		require.Equal(t, syncs, a.disk.Calls("journal sync"))

		a.markExited()
		f.registry.promote("b", "a")
		f.registry.waitInSync("b")
		require.Empty(t, b.appliedValue("open"))
	})
}

// clockLag returns how far the expiry clock of standby is behind that of primary.
func clockLag(primary, standby *member) time.Duration {
	return primary.replica.clock.now().Sub(standby.replica.clock.now())
}

// A standby sets its clock from each expiry record, including one that has waited in the open batch for a stalled fsync.
// If it kept that clock, all keys would expire late by the length of the stall after a failover.
func TestOverlap_CorrectsClockAfterStall(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		_, release := stallOverlappedSync(a, nil)
		open := a.sendAsync(&kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "token", Value: "v", TTL: 6 * time.Second}}})
		require.Equal(t, 1, a.openWrites())

		time.Sleep(4 * time.Second)
		release()
		require.NoError(t, (<-open).err)
		time.Sleep(10 * time.Millisecond)
		require.Less(t, clockLag(a, b), maxOpenTime)
		f.requireSameState(a, b)
	})
}

// Other maps get back the memory that a discarded batch had claimed.
func TestOverlap_RollbackReleasesMemory(t *testing.T) {
	withPair(t, func(t *testing.T, _ *fixture, a, _ *member) {
		syncing, release := stallOverlappedSync(a, nil)
		open := a.sendAsync(put("large", strings.Repeat("v", maxBatchBytes/2)))
		require.Equal(t, 1, a.openWrites())

		a.disk.FailAlways("journal segment write", syscall.ENOSPC)
		release()
		require.NoError(t, (<-syncing).err)
		require.Equal(t, problem.DiskFull, (<-open).code())
		synctest.Wait()
		require.Equal(t, a.state().Footprint(), a.replica.opts.Shared.Memory().Used)
	})
}

// incr returns a request with one offer that increments the key n, and is a successor unless it is its connection's first.
func incr(serial uint64) *kv.Txn {
	o := offer.Offer{
		Release: version.Build(), Connection: 1, Serial: serial, IsSuccessor: serial > 1,
		Programs: []offer.Program{{Calls: []offer.Call{{Args: []string{"incr", "n"}}}}},
	}
	return withID(kv.ID{Key: fmt.Sprint("incr", serial)}, &kv.Txn{Then: []kv.Op{{Kind: kv.OpCall, Value: o.Encode()}}})
}

func requireVerdict(t *testing.T, want offer.Reason, done <-chan outcome) {
	t.Helper()
	out := <-done
	require.NoError(t, out.err)
	verdict, err := offer.DecodeVerdict(out.Verdict(0), 1)
	require.NoError(t, err)
	require.Equal(t, want, verdict.Reason)
}

// A sequence of offers continues through the open batch, where a retry is a duplicate. It ends if that batch is discarded.
func TestOverlap_RunsSequenceOfOffers(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		_, release := stallOverlappedSync(a, nil)
		pending := []<-chan outcome{a.sendAsync(incr(1)), a.sendAsync(incr(2)), a.sendAsync(incr(2))}
		require.Equal(t, 3, a.openWrites())
		release()
		for _, done := range pending {
			requireVerdict(t, offer.Complete, done)
		}
		require.Equal(t, "2", a.appliedValue("n"))

		syncing, release := stallOverlappedSync(a, nil)
		discarded := a.sendAsync(incr(3))
		require.Equal(t, 1, a.openWrites())
		a.replica.primary.space.dataDirLost.Store(true)
		release()
		require.NoError(t, (<-syncing).err)
		require.Equal(t, problem.NoPrimary, (<-discarded).code())

		a.replica.primary.space.dataDirLost.Store(false)
		requireVerdict(t, offer.BrokenSequence, a.sendAsync(incr(4)))
		f.requireSameState(a, b)
		require.Equal(t, "2", b.appliedValue("n"))
	})
}

// The values that an open batch has copied count toward its size, but need no space on the disk.
func TestOverlap_ReservesNoSpaceForCopies(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		touch := func() *kv.Txn {
			return &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: "k", KeepValue: true, TTL: time.Hour}}}
		}
		a.write("k", strings.Repeat("v", 4*testSegment))
		require.NoError(t, (<-a.sendAsync(touch())).err)
		time.Sleep(time.Second)

		// The existing segments have space for small records, but not for the value.
		a.disk.FailAlways("journal prepare", syscall.ENOSPC)
		require.NoError(t, (<-a.sendAsync(touch())).err)

		syncing, release := stallOverlappedSync(a, nil)
		open := a.sendAsync(touch())
		require.Equal(t, 1, a.openWrites())
		release()
		require.NoError(t, (<-syncing).err)
		require.NoError(t, (<-open).err)
		f.requireSameState(a, b)
	})
}
