package routing

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// spreadFixture spreads reads over the primary a and the standbys b and c, each with a latency of one millisecond.
type spreadFixture struct {
	*fixture
	fallbacks []string // standbys whose reads fell back to the primary
}

func withSpread(t *testing.T, fn func(t *testing.T, s *spreadFixture)) {
	t.Helper()
	s := &spreadFixture{}
	withFixture(t, func(_ *fixture, o *Options) {
		o.OnFallback = func(standby string) {
			s.mu.Lock()
			defer s.mu.Unlock()
			s.fallbacks = append(s.fallbacks, standby)
		}
	}, func(t *testing.T, sc *fixture) {
		s.fixture = sc
		for name := range s.nodes {
			s.setBehavior(name, respondsAfter(ms))
		}
		s.inSync = []string{"b", "c"}
		s.setPrimary("a")
		s.SetSpread(true)
		synctest.Wait()
		fn(t, s)
	})
}

// read reads a key and returns the serving node and the latency.
func (s *spreadFixture) read() (node string, elapsed time.Duration) {
	s.t.Helper()
	start := time.Now()
	node, err := s.get()
	require.NoError(s.t, err)
	return node, time.Since(start)
}

// countByNode performs n sequential reads and counts them by serving node.
func (s *spreadFixture) countByNode(n int) map[string]int {
	s.t.Helper()
	counts := map[string]int{}
	for range n {
		node, _ := s.read()
		counts[node]++
	}
	return counts
}

// requireBalanced checks that the named replicas serve roughly equal shares of the reads, and that no other replica
// serves any.
func (s *spreadFixture) requireBalanced(names ...string) {
	s.t.Helper()
	const readsPerNode = 1000
	counts := s.countByNode(readsPerNode * len(names))
	require.Len(s.t, counts, len(names))
	for _, name := range names {
		require.InDelta(s.t, readsPerNode, counts[name], readsPerNode/5)
	}
}

func TestSpread_BalancesReads(t *testing.T) {
	withSpread(t, func(t *testing.T, s *spreadFixture) {
		s.requireBalanced("a", "b", "c")
		for range 10 {
			node, err := s.put("v")
			require.NoError(t, err)
			require.Equal(t, "a", node)
		}
		s.SetSpread(false)
		s.requireBalanced("a")
	})
}

// A read that fails on a standby is retried on the primary immediately, and the standby is skipped for a backoff
// period.
func TestSpread_FallsBackToPrimary(t *testing.T) {
	for name, b := range map[string]behavior{
		"lost": dropsRequest, "not sent": refusesConn, "not following": failsWith(problem.NotPrimary), "overloaded": failsWith(problem.Overloaded),
		"broken": failsWith(problem.OutcomeUnknown),
	} {
		t.Run(name, func(t *testing.T) {
			withSpread(t, func(t *testing.T, s *spreadFixture) {
				s.setBehavior("b", b)
				for start := time.Now(); time.Since(start) < standbyBackoff; {
					node, elapsed := s.read()
					require.NotEqual(t, "b", node)
					require.Equal(t, ms, elapsed)
				}
				require.Len(t, s.requests("b"), 1, "the standby is in backoff")
				require.Equal(t, []string{"b"}, s.fallbacks)
				s.setBehavior("b", respondsAfter(ms))
				time.Sleep(standbyBackoff)
				s.requireBalanced("a", "b", "c")
			})
		})
	}
}

func TestSpread_ReturnsRequestErrors(t *testing.T) {
	withSpread(t, func(t *testing.T, s *spreadFixture) {
		for _, name := range []string{"a", "b", "c"} {
			s.setBehavior(name, failsWith(problem.BadRequest))
		}
		for range 20 {
			_, err := s.get()
			requireProblem(t, err, problem.BadRequest, "injected error")
		}
		require.Empty(t, s.fallbacks)
	})
}

// An unresponsive in-sync standby costs one hedge delay, and is then retried only occasionally.
func TestSpread_HedgesUnresponsiveStandby(t *testing.T) {
	withSpread(t, func(t *testing.T, s *spreadFixture) {
		s.setBehavior("b", hangs)
		slowReads := 0
		for start := time.Now(); time.Since(start) < 10*time.Second; {
			node, elapsed := s.read()
			require.NotEqual(t, "b", node)
			require.LessOrEqual(t, elapsed, hedgeDelay+ms)
			if elapsed > ms {
				slowReads++
			}
		}
		require.InDelta(t, 9, slowReads, 2)
		s.setBehavior("b", respondsAfter(ms))
		time.Sleep(2 * standbyBackoff)
		s.requireBalanced("a", "b", "c")
	})
}

// A standby is not penalized if the primary is equally slow.
func TestSpread_DoesNotPenalizeStandbysInGlobalStall(t *testing.T) {
	withSpread(t, func(t *testing.T, s *spreadFixture) {
		s.setBehavior("a", respondsAfter(200*ms))
		s.setBehavior("b", hangs)
		s.setBehavior("c", hangs)
		for range 20 {
			node, elapsed := s.read()
			require.Equal(t, "a", node)
			require.LessOrEqual(t, elapsed, hedgeDelay+200*ms)
		}
		for _, name := range []string{"a", "b", "c"} {
			s.setBehavior(name, respondsAfter(ms))
		}
		s.requireBalanced("a", "b", "c")
	})
}

// The standby may still respond before the hedged request does. The losing response is closed.
func TestSpread_UsesFirstResponse(t *testing.T) {
	withSpread(t, func(t *testing.T, s *spreadFixture) {
		var closed atomic.Int32
		s.nodes["a"].free = func() { closed.Add(1) }
		s.setBehavior("a", func(_ context.Context, apply func() error) error {
			time.Sleep(30 * ms) // ignore cancellation
			return apply()
		})
		s.setBehavior("b", respondsAfter(hedgeDelay+20*ms))
		s.change(func() { s.inSync = []string{"b"} })
		synctest.Wait()
		for {
			before := closed.Load()
			if node, elapsed := s.read(); node == "b" {
				require.Equal(t, hedgeDelay+20*ms, elapsed)
				synctest.Sleep(20 * ms)
				require.Equal(t, before+1, closed.Load())
				break
			}
		}
		require.Empty(t, s.fallbacks)
	})
}

func TestSpread_RetriesWhenStandbyLeavesInSyncSet(t *testing.T) {
	for name, leave := range map[string]func(s *spreadFixture){
		"removed":   func(s *spreadFixture) { s.inSync = []string{"c"} },
		"new epoch": func(s *spreadFixture) { s.target.Epoch++ },
	} {
		t.Run(name, func(t *testing.T) {
			withSpread(t, func(t *testing.T, s *spreadFixture) {
				s.setBehavior("b", hangs)
				var wg sync.WaitGroup
				for range 10 {
					wg.Go(func() {
						node, elapsed := s.read()
						require.NotEqual(t, "b", node)
						require.LessOrEqual(t, elapsed, 6*ms)
					})
				}
				time.Sleep(5 * ms)
				s.change(func() { leave(s) })
				wg.Wait()
			})
		})
	}
}

// Unrelated route updates do not disturb a standby that stays in sync.
func TestSpread_KeepsReadsAcrossRouteUpdates(t *testing.T) {
	withSpread(t, func(t *testing.T, s *spreadFixture) {
		s.setBehavior("c", respondsAfter(20*ms))
		var wg sync.WaitGroup
		for range 10 {
			wg.Go(func() { s.read() })
		}
		time.Sleep(5 * ms) // only the reads on c are still pending
		s.change(func() {})
		s.change(func() { s.inSync = []string{"c"} })
		wg.Wait()
		require.Empty(t, s.fallbacks)
		s.setBehavior("c", respondsAfter(ms))
		s.change(func() { s.inSync = nil })
		synctest.Wait()
		s.requireBalanced("a")
		s.change(func() { s.inSync = []string{"b"} })
		synctest.Wait()
		s.requireBalanced("a", "b")
	})
}

// The request timeout covers all attempts of a read and is fixed when the read starts.
func TestSpread_SharesOneRequestTimeout(t *testing.T) {
	withSpread(t, func(t *testing.T, s *spreadFixture) {
		for _, name := range []string{"a", "b", "c"} {
			s.setBehavior(name, hangs)
		}
		for range 5 {
			start := time.Now()
			_, err := s.get()
			requireProblem(t, err, problem.Overloaded, "primary a did not respond in time")
			require.Equal(t, DefaultRequestTimeout, time.Since(start))
		}
	})
}

func TestSpread_CancellationDoesNotPenalizeStandbys(t *testing.T) {
	withSpread(t, func(t *testing.T, s *spreadFixture) {
		s.setBehavior("b", respondsAfter(20*ms))
		s.setBehavior("c", respondsAfter(20*ms))
		for range 20 {
			ctx, cancel := context.WithTimeout(t.Context(), 10*ms)
			_, _ = get(ctx, s)
			cancel()
		}
		s.setBehavior("b", respondsAfter(ms))
		s.setBehavior("c", respondsAfter(ms))
		s.requireBalanced("a", "b", "c") // the standbys were not penalized
		require.Empty(t, s.fallbacks)
	})
}

// Without a primary, a standby cannot confirm a read.
func TestSpread_WaitsForPrimary(t *testing.T) {
	withSpread(t, func(t *testing.T, s *spreadFixture) {
		s.setPrimary("")
		synctest.Wait()
		go func() {
			time.Sleep(time.Second)
			s.setPrimary("a")
		}()
		node, elapsed := s.read()
		require.Equal(t, "a", node)
		require.Equal(t, time.Second+ms, elapsed)
		require.Empty(t, s.requests("b"))
		s.requireBalanced("a", "b", "c")
	})
}

// All pages of a response come from the replica that served the first, as long as it is available.
func TestSpread_KeepsPagesOnOneReplica(t *testing.T) {
	withSpread(t, func(t *testing.T, s *spreadFixture) {
		for _, name := range []string{"b", "c"} {
			r := &kv.RangeRequest{End: kv.NoEnd, At: 1, Node: name}
			for range 10 {
				res, err := s.Range(t.Context(), r)
				require.NoError(t, err)
				require.Equal(t, name, res.Node)
			}
			s.setBehavior(name, refusesConn)
			res, err := s.Range(t.Context(), r)
			require.NoError(t, err)
			require.Equal(t, "a", res.Node)
		}
	})
}

// If the first replica stops responding, the remaining pages come from the one that took over.
func TestSpread_MovesPagesOffUnresponsiveStandby(t *testing.T) {
	withSpread(t, func(t *testing.T, s *spreadFixture) {
		for _, name := range []string{"b", "c"} {
			s.setBehavior(name, sequence(responds, hangs))
		}
		for range 10 {
			start := time.Now()
			s.readPages(s, 20)
			require.Less(t, time.Since(start), 3*hedgeDelay)
		}
	})
}
