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

// acquireAll acquires every CPU slot and returns a function that releases them.
func acquireAll(t *testing.T, slots *quota.CPUSlots) (release func()) {
	var acquired []*quota.CPUSlot
	for {
		slot, err := slots.Acquire(t.Context(), quota.Caller{}, 0)
		if err != nil {
			break
		}
		acquired = append(acquired, slot)
	}
	return func() {
		for _, slot := range acquired {
			slot.Release()
		}
	}
}

// sendAsyncAs is [member.sendAsync] for the client at address.
func (m *member) sendAsyncAs(ctx context.Context, address string, t *kv.Txn) <-chan outcome {
	done := make(chan outcome, 1)
	ctx = access.WithAddress(access.WithPeer(ctx, access.Peer{}), address)
	go func() { done <- m.send(ctx, t) }()
	synctest.Wait()
	return done
}

// seedKeys writes 500 keys.
func (m *member) seedKeys() {
	fill := new(kv.Txn)
	for i := range 500 {
		fill.Then = append(fill.Then, kv.Op{Kind: kv.OpPut, Key: fmt.Sprint("k", i)})
	}
	require.NoError(m.fixture.t, (<-m.sendAsync(fill)).err)
}

// withCost adds a condition to t that holds and, after [member.seedKeys], costs roughly the given number of steps.
func withCost(steps int, t *kv.Txn) *kv.Txn {
	t.If = []kv.Cond{{Key: "k", End: "l", Target: kv.TargetVersion, Operator: kv.NotEqual, Numbers: make([]uint64, steps/500*32)}}
	return t
}

func TestAdmission_ExpensiveReadsWaitForCPUSlot(t *testing.T) {
	withPair(t, func(t *testing.T, _ *fixture, a, _ *member) {
		a.seedKeys()
		for range 500 {
			a.grantLease(time.Hour)
		}

		r := a.replica
		for name, read := range map[string]func(context.Context) error{
			"transaction": func(ctx context.Context) error { return a.send(ctx, withCost(1000, new(kv.Txn))).err },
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
			release := acquireAll(t, r.opts.Shared.readSlots)
			ctx, cancel := context.WithCancel(t.Context())
			canceled, waiting := make(chan error, 1), make(chan error, 1)
			go func() { canceled <- read(ctx) }()
			go func() { waiting <- read(t.Context()) }()
			synctest.Wait()
			require.Empty(t, canceled, name)
			a.write("small", name)
			got, err := a.read("small")
			require.NoError(t, err)
			require.Equal(t, name, got)
			cancel()
			require.Error(t, <-canceled, name)
			require.Empty(t, waiting, name)
			release()
			require.NoError(t, <-waiting, name)
		}
	})
}

func TestAdmission_ExpensiveWriteWaitsOutsideWriter(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		a.seedKeys()
		expensiveTxn := func(key string) *kv.Txn { return withID(kv.ID{Key: key}, withCost(2*freeWriteSteps, put(key, "v"))) }
		release := acquireAll(t, a.replica.opts.Shared.writeSlot)
		timedOut := <-a.sendAsync(expensiveTxn("late"))
		require.Equal(t, problem.Overloaded, timedOut.code())
		require.Equal(t, 10*time.Second, timedOut.latency)

		ctx, cancel := context.WithCancel(t.Context())
		canceled, waiting := a.sendAsyncAs(ctx, "ann", expensiveTxn("canceled")), a.sendAsync(expensiveTxn("waiting"))
		a.write("small", "v")
		require.Empty(t, waiting)
		cancel()
		require.Equal(t, problem.Overloaded, (<-canceled).code())
		release()
		require.NoError(t, (<-waiting).err)
		require.Empty(t, a.appliedValue("canceled")+a.appliedValue("late"))

		retry := <-a.sendAsync(expensiveTxn("canceled"))
		require.NoError(t, retry.err, "the slot must have been released")
		require.False(t, retry.Duplicate)
		f.requireSameState(a, b)
	})
}

func TestAdmission_DropsCanceledWrite(t *testing.T) {
	withPair(t, func(t *testing.T, _ *fixture, a, _ *member) {
		release := a.disk.Stall("journal sync")
		ctx, cancel := context.WithCancel(t.Context())
		evaluated, queued := a.sendAsyncAs(ctx, "ann", put("evaluated", "v")), a.sendAsyncAs(ctx, "ann", put("queued", "v"))
		cancel()
		release()
		require.NoError(t, (<-evaluated).err)
		require.Equal(t, problem.Overloaded, (<-queued).code())
		require.Empty(t, a.appliedValue("queued"))
	})
}

// Each of these writes is too cheap to need a CPU slot.
func TestWriteQueue_IsFairAcrossCallers(t *testing.T) {
	withPair(t, func(t *testing.T, _ *fixture, a, _ *member) {
		a.seedKeys()
		release := a.disk.Stall("journal sync")
		first := a.sendAsync(put("first", "v"))
		var results []<-chan outcome
		for range 30 {
			results = append(results, a.sendAsyncAs(t.Context(), "ann", withCost(batchSteps/8, put("ann", "v"))))
		}
		small := a.sendAsyncAs(t.Context(), "ben", put("ben", "v"))
		release()
		last := (<-first).Revision
		require.LessOrEqual(t, (<-small).Revision, last+8+1, "the write must wait for at most one batch")
		for _, done := range results {
			out := <-done
			require.NoError(t, out.err)
			require.Greater(t, out.Revision, last)
			last = out.Revision
		}
	})
}

func TestWriteQueue_LimitsEachCaller(t *testing.T) {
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

func TestIsLarge_AccumulatesWorkAcrossRecords(t *testing.T) {
	var e primaryEpoch
	require.False(t, e.isLarge(batchSteps-2))
	require.False(t, e.isLarge(1))
	require.True(t, e.isLarge(1))
	require.False(t, e.isLarge(1))
}
