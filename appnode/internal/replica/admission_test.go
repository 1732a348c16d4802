package replica

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
)

// takeAll takes all turns, and returns the function that releases them.
func takeAll(t *testing.T, turns *quota.CPUSlots) (release func()) {
	var held []*quota.CPUSlot
	for {
		slot, err := turns.Acquire(t.Context(), quota.Caller{}, 0)
		if err != nil {
			break
		}
		held = append(held, slot)
	}
	return func() {
		for _, slot := range held {
			slot.Release()
		}
	}
}

// beginAs is [member.begin] for the client at an address.
func (m *member) beginAs(ctx context.Context, address string, t *kv.Txn) <-chan outcome {
	done := make(chan outcome, 1)
	ctx = access.WithAddress(access.WithPeer(ctx, access.Peer{}), address)
	go func() { done <- m.send(ctx, t) }()
	synctest.Wait()
	return done
}

// withKeys writes 500 keys, each with a lease.
func (m *member) withKeys() {
	fill := new(kv.Txn)
	for i := range 500 {
		fill.Then = append(fill.Then, kv.Op{Kind: kv.OpPut, Key: fmt.Sprint("k", i), TTL: time.Hour})
	}
	require.NoError(m.fixture.t, (<-m.begin(fill)).err)
}

// costing returns t with a condition that holds, and takes about so many steps after [member.withKeys].
func costing(steps int, t *kv.Txn) *kv.Txn {
	t.If = []kv.Cond{{Key: "k", End: "l", Target: kv.TargetVersion, Is: kv.NotEqual, Numbers: make([]uint64, steps/500*32)}}
	return t
}

func TestCostlyReadsWaitForATurnAndEndWithTheirCaller(t *testing.T) {
	inPair(t, func(t *testing.T, _ *fixture, a, _ *member) {
		a.withKeys()
		r := a.replica
		for name, read := range map[string]func(context.Context) error{
			"transaction": func(ctx context.Context) error { return a.send(ctx, costing(1000, new(kv.Txn))).err },
			"page": func(ctx context.Context) error {
				_, err := r.Range(ctx, &kv.RangeRequest{End: kv.NoEnd})
				return err
			},
			"leases": func(ctx context.Context) error {
				_, err := r.Lease(ctx, &kv.LeaseRequest{})
				return err
			},
			"watch": func(ctx context.Context) error {
				w := a.watch(kv.Empty, "k")
				defer w.Close()
				_, err := w.Next(ctx, time.Minute)
				return err
			},
		} {
			release := takeAll(t, r.opts.Siblings.readSlots)
			ctx, cancel := context.WithCancel(t.Context())
			gone, stays := make(chan error, 1), make(chan error, 1)
			go func() { gone <- read(ctx) }()
			go func() { stays <- read(t.Context()) }()
			synctest.Wait()
			require.Empty(t, gone, name)
			a.write("small", name)
			got, err := a.read("small")
			require.NoError(t, err)
			require.Equal(t, name, got)
			cancel()
			require.Error(t, <-gone, name)
			require.Empty(t, stays, name)
			release()
			require.NoError(t, <-stays, name)
		}
	})
}

func TestACostlyWriteWaitsOutsideTheWriter(t *testing.T) {
	inPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.withKeys()
		costly := func(key string) *kv.Txn { return as(kv.ID{Key: key}, costing(2*freeWriteSteps, put(key, "v"))) }
		release := takeAll(t, a.replica.opts.Siblings.writeSlot)
		late := <-a.begin(costly("late"))
		require.Equal(t, problem.Overloaded, late.code())
		require.Equal(t, 10*time.Second, late.took)

		ctx, cancel := context.WithCancel(t.Context())
		gone, stays := a.beginAs(ctx, "ann", costly("gone")), a.begin(costly("stays"))
		a.write("small", "v")
		require.Empty(t, stays)
		cancel()
		require.Equal(t, problem.Overloaded, (<-gone).code())
		release()
		require.NoError(t, (<-stays).err)
		require.Empty(t, a.has("gone")+a.has("late"))

		again := <-a.begin(costly("gone"))
		require.NoError(t, again.err, "the turn is free again")
		require.False(t, again.Duplicate)
		f.sameState(a, b)
	})
}

func TestAWriteWhoseCallerHasGoneIsDropped(t *testing.T) {
	inPair(t, func(t *testing.T, _ *fixture, a, _ *member) {
		release := a.disk.Stall("journal sync")
		ctx, cancel := context.WithCancel(t.Context())
		evaluated, queued := a.beginAs(ctx, "ann", put("evaluated", "v")), a.beginAs(ctx, "ann", put("queued", "v"))
		cancel()
		release()
		require.NoError(t, (<-evaluated).err)
		require.Equal(t, problem.Overloaded, (<-queued).code())
		require.Empty(t, a.has("queued"))
	})
}

// Each of these writes is too cheap to need the turn.
func TestAWriteOvertakesTheManyWritesOfAnotherCaller(t *testing.T) {
	inPair(t, func(t *testing.T, _ *fixture, a, _ *member) {
		a.withKeys()
		release := a.disk.Stall("journal sync")
		first := a.begin(put("first", "v"))
		var many []<-chan outcome
		for range 30 {
			many = append(many, a.beginAs(t.Context(), "ann", costing(batchSteps/8, put("ann", "v"))))
		}
		small := a.beginAs(t.Context(), "ben", put("ben", "v"))
		release()
		last := (<-first).Revision
		require.LessOrEqual(t, (<-small).Revision, last+8+1, "it waits for one batch")
		for _, done := range many {
			out := <-done
			require.NoError(t, out.err)
			require.Greater(t, out.Revision, last)
			last = out.Revision
		}
	})
}

func TestOneCallerLeavesRoomInTheQueue(t *testing.T) {
	ann, ben := quota.Caller{Name: "ann"}, quota.Caller{Name: "ben"}
	for _, size := range []int{1, maxQueuedBytes / 8} {
		var q writeQueue
		for range min(maxQueuedWrites, maxQueuedBytes/size) {
			require.NoError(t, q.add(&write{caller: ann, size: size}))
		}
		require.Equal(t, problem.Overloaded, problem.CodeOf(q.add(&write{caller: ann})))
		require.NoError(t, q.add(&write{caller: ben, size: size}))
		q.popFront(len(q.writes))
		require.Zero(t, q.total)
		require.Empty(t, q.byCaller)
	}
}

func TestTheWorkOfRecordsAddsUpToALargeOne(t *testing.T) {
	var e primaryEpoch
	require.False(t, e.isLarge(batchSteps-2))
	require.False(t, e.isLarge(1))
	require.True(t, e.isLarge(1))
	require.False(t, e.isLarge(1))
}
