package replica

import (
	"context"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"
	"weak"

	"github.com/stretchr/testify/require"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/store"
)

// Each of these writes fills a batch alone. What the primary writes by itself has its turn nevertheless: leases
// end, and the history does not grow without bound.
func TestHousekeepingBesideLargeWrites(t *testing.T) {
	inRig(t, nil, func(t *testing.T, r *rig) {
		r.grow = 10
		r.addMember("a")
		a := r.member("a")
		r.desk.promote("a")
		r.desk.waitInSync("a")
		a.disk.Slow("journal sync", 50*time.Millisecond)
		var writers sync.WaitGroup
		defer writers.Wait()
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		for i := range 4 {
			writers.Go(func() {
				for ctx.Err() == nil {
					a.send(ctx, put(fmt.Sprint("large-", i), strings.Repeat("x", maxBatch)))
				}
			})
		}
		a.keep("k", time.Second)
		time.Sleep(time.Second + late)
		require.Empty(t, a.state().LeaseCount())
		_, bytes := a.state().History()
		require.Less(t, bytes, int64(16<<20), "the node may keep %d", a.replica.opts.Siblings.historyLimit)
	})
}

// Where the disk has no room for the end of a lease, the writer waits for room. Its CPU is for others.
func TestALeaseThatEndsOnAFullDisk(t *testing.T) {
	inPair(t, func(t *testing.T, r *rig, a, b *member) {
		a.keep("k", ttl)
		a.disk.FailAlways("journal prepare", syscall.ENOSPC)
		for size := testSegment / 2; size > 0; size /= 2 {
			for i := 0; (<-a.begin(put("fill", strings.Repeat("x", size)))).err == nil; i++ {
				require.Less(t, i, 1000, "the disk is never full")
			}
		}
		time.Sleep(2 * ttl)
		require.Equal(t, 1, a.state().LeaseCount())
		a.disk.Heal("journal prepare")
		time.Sleep(2 * time.Second)
		a.replica.CheckRoom()
		time.Sleep(time.Second)
		require.Zero(t, a.state().LeaseCount())
		r.sameState(a, b)
	})
}

// A map that nobody writes to gives the memory of its history back, and then writes nothing more.
func TestAnIdleMapForgetsItsHistory(t *testing.T) {
	inPair(t, func(t *testing.T, r *rig, a, b *member) {
		a.fill("k", 30<<10)
		a.fill("k", 30<<10)
		time.Sleep(store.KeepHistory + 3*markEvery)
		for _, m := range []*member{a, b} {
			_, bytes := m.state().History()
			require.Less(t, bytes, int64(10<<10), m.name)
		}
		last := a.seq()
		time.Sleep(store.KeepHistory)
		require.Equal(t, last, a.seq())
	})
}

// Requests that left the queue take no memory in it, however long others follow.
func TestTheQueueKeepsNoRequests(t *testing.T) {
	g := &ownEpoch{primary: &primary{core: newCore(nil), records: &records{}}}
	g.current = g
	var gone []weak.Pointer[kv.Txn]
	for range 9 {
		w := &write{txn: put("k", strings.Repeat("x", 1000)), done: make(chan result, 1)}
		gone = append(gone, weak.Make(w.txn))
		g.queue = append(g.queue, w)
	}
	g.queue = append(g.queue, &write{at: time.Now()})
	require.Len(t, g.take(journal.MarkSize+5*journal.RecordHeader), 5)
	core := g.core.lock()
	g.expire(core, time.Now(), time.Minute) // four have waited for longer
	core.unlock()
	require.Len(t, g.queue, 1)
	runtime.GC()
	for i, txn := range gone {
		require.Nil(t, txn.Value(), i)
	}
	runtime.KeepAlive(g)
}

// The keys of an abandoned restore are discarded. The former keys of a map never are.
func TestAnAbandonedRestoreEnds(t *testing.T) {
	for last, ends := range map[kv.Step]bool{kv.StepAdd: true, kv.StepSwap: false} {
		inPair(t, func(t *testing.T, _ *rig, a, _ *member) {
			for _, step := range []kv.Step{kv.StepBegin, last} {
				_, err := a.replica.Txn(t.Context(), &kv.Txn{Then: []kv.Op{(&kv.Restore{Step: step, ID: 1, Replace: true}).Op()}})
				require.NoError(t, err)
			}
			m := a.state().Map(0)
			require.Zero(t, abandoned(m, &clock{m.MapTime(), time.Now().Add(-keepStage)}))
			require.Equal(t, ends, abandoned(m, &clock{m.MapTime() + 1, time.Now().Add(-keepStage)}) == 1)
		})
	}
}
