package quota

import (
	"context"
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
)

// acquired returns the memory of a request that holds so many bytes.
func acquired(t *testing.T, b *Budget, bytes int64) *Memory {
	m := b.Memory()
	require.True(t, m.TryAcquire(t.Context(), bytes))
	return &m
}

func TestLargeRequestsLeaveRoomForSmallOnes(t *testing.T) {
	b := NewBudget(16*SmallRequest, nil)
	large := acquired(t, b, 12*SmallRequest)
	another := b.Memory()
	require.False(t, another.TryAcquire(t.Context(), SmallRequest+1), "a quarter is for small requests")
	require.Zero(t, another.Size())
	require.True(t, another.TryAcquire(t.Context(), SmallRequest))
	require.False(t, another.TryAcquire(t.Context(), 1), "a request is large if it becomes so")
	for range 3 {
		acquired(t, b, SmallRequest)
	}
	small := b.Memory()
	require.False(t, small.TryAcquire(t.Context(), 1))
	large.Release()
	require.EqualValues(t, 4*SmallRequest, b.Used())
	none := (*Budget)(nil).Memory()
	require.True(t, none.TryAcquire(t.Context(), 1<<40))
	none.Release()
}

type clientKey struct{}

// clients returns a budget whose clients are in the contexts, and a context for each.
func clients(t *testing.T, total int64) (*Budget, func(name string) context.Context) {
	b := NewBudget(total, func(ctx context.Context) string { return ctx.Value(clientKey{}).(string) })
	return b, func(name string) context.Context { return context.WithValue(t.Context(), clientKey{}, name) }
}

// The large requests of a client have half of the budget. Others need not wait because of them.
func TestOneClientTakesHalfOfTheBudget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, of := clients(t, 16*SmallRequest)
		most, more := b.Memory(), b.Memory()
		require.True(t, most.TryAcquire(of("a"), SmallRequest), "small")
		require.True(t, most.TryAcquire(of("a"), 7*SmallRequest), "all that it has counts now")
		require.False(t, more.TryAcquire(of("a"), SmallRequest+1))
		require.True(t, more.TryAcquire(of("a"), SmallRequest), "small requests have no share")
		more.Release()

		got := make(chan string, 3)
		wait := func(client string, bytes int64) {
			go func() {
				m := b.Memory()
				if err := m.Acquire(of(client), bytes); err != nil {
					got <- err.Error()
					return
				}
				m.Release()
				got <- client
			}()
			synctest.Wait()
		}
		wait("a", 2*SmallRequest)
		wait("b", 2*SmallRequest)
		require.Equal(t, "b", <-got)
		time.Sleep(AcquireTimeout)
		require.Equal(t, "the requests of a take 262144 bytes of memory, and one client can have 262144: there is no room for 65536 more", <-got)
		wait("a", 2*SmallRequest)
		most.ShrinkTo(6 * SmallRequest)
		require.Equal(t, "a", <-got)
		most.ShrinkTo(SmallRequest)
		require.Empty(t, b.shares, "what it has left is small")
		require.EqualValues(t, SmallRequest, b.Used())
		require.True(t, most.TryAcquire(of("a"), 7*SmallRequest))
		most.Release()
		require.Zero(t, b.Used())
		require.Empty(t, b.shares)
	})
}

// A request that can never have what it needs is refused at once.
func TestARequestThatIsTooLargeDoesNotWait(t *testing.T) {
	b, of := clients(t, 16*SmallRequest)
	for client, most := range map[string]int64{"a": 8, "": 12} {
		m := b.Memory()
		require.Equal(t, problem.TooLarge, problem.CodeOf(m.Acquire(of(client), most*SmallRequest+1)))
		require.NoError(t, m.Acquire(of(client), most*SmallRequest))
		require.Equal(t, problem.TooLarge, problem.CodeOf(m.Acquire(of(client), 1)))
		m.Release()
	}
	require.Zero(t, b.Used())
}

func TestAcquireWaitsForRoom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := NewBudget(4*SmallRequest, nil)
		first, second := acquired(t, b, 2*SmallRequest), b.Memory()
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		require.Equal(t, problem.Overloaded, problem.CodeOf(second.Acquire(ctx, 2*SmallRequest)))
		var all sync.WaitGroup
		for range 10 {
			all.Go(func() {
				m := b.Memory()
				require.NoError(t, m.Acquire(t.Context(), 2*SmallRequest))
				time.Sleep(time.Millisecond)
				m.Release()
			})
		}
		time.Sleep(time.Second)
		first.Release()
		all.Wait()
		require.Zero(t, b.Used())
	})
}

// Large requests get memory in the order in which they came. Small ones need not wait for them.
func TestWaitersAreServedInOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const large = 2 * SmallRequest
		b := NewBudget(16*SmallRequest, nil)
		others := acquired(t, b, 12*SmallRequest)
		small := []*Memory{acquired(t, b, SmallRequest), acquired(t, b, SmallRequest), acquired(t, b, SmallRequest), acquired(t, b, SmallRequest)}
		served := make(chan int, 20)
		wait := func(id int, n int64) {
			go func() {
				m := b.Memory()
				if m.Acquire(t.Context(), n) == nil {
					served <- id
				}
			}()
			synctest.Wait()
		}
		ctx, cancel := context.WithCancel(t.Context())
		go func() { // it does not stay in the way of the others
			m := b.Memory()
			_ = m.Acquire(ctx, large)
		}()
		for id := range 5 {
			wait(id, large)
		}
		wait(10, SmallRequest)
		cancel()
		small[0].Release()
		require.Equal(t, 10, <-served)
		for _, m := range small[1:] {
			m.Release()
		}
		synctest.Wait()
		require.Empty(t, served)
		for id := range 5 {
			others.ShrinkTo(int64(9-2*id) * SmallRequest)
			synctest.Wait()
			require.Len(t, served, 1)
			require.Equal(t, id, <-served)
		}
	})
}

// A request that gives up leaves its place to the next.
func TestWaiterThatGivesUp(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := NewBudget(16*SmallRequest, nil)
		others := acquired(t, b, 12*SmallRequest)
		ctx, cancel := context.WithCancel(t.Context())
		go func() { // there is never room
			m := b.Memory()
			_ = m.Acquire(ctx, 4*SmallRequest)
		}()
		synctest.Wait()
		served := make(chan error, 1)
		go func() {
			m := b.Memory()
			served <- m.Acquire(t.Context(), 2*SmallRequest)
		}()
		synctest.Wait()
		others.ShrinkTo(10 * SmallRequest)
		synctest.Wait()
		require.Empty(t, served)
		cancel()
		require.NoError(t, <-served)
	})
}

// BenchmarkWaiters has many requests share what is enough for few.
func BenchmarkWaiters(b *testing.B) {
	budget := NewBudget(16<<20, nil)
	var all sync.WaitGroup
	for range 500 {
		all.Go(func() {
			for range b.N {
				m := budget.Memory()
				_ = m.Acquire(context.Background(), 1<<20) // it has no end
				runtime.Gosched()
				m.Release()
			}
		})
	}
	all.Wait()
}

// Large requests have 144 MiB, and those of one client 96 MiB.
func TestDocumentedLimitsOfMemory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b, of := clients(t, DefaultBudget)
		first, second := b.Memory(), b.Memory()
		require.NoError(t, first.Acquire(of("a"), 96<<20))
		require.ErrorContains(t, first.Acquire(of("a"), 1), "100663296")
		require.NoError(t, second.Acquire(of("b"), 48<<20))
		require.ErrorContains(t, second.Acquire(of("b"), 1), "150994944")
	})
}
