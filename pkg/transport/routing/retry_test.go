package routing

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"strconv"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

func TestRequest_IsBufferedUntilPrimaryServes(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setProbeResult("a", probeStandby)
		start := time.Now()
		done := make(chan error, 1)
		go func() {
			_, err := f.put("v")
			done <- err
		}()
		time.Sleep(3 * time.Second)
		require.Equal(t, 1, f.Buffered())
		f.setPrimary("a")
		time.Sleep(time.Second)
		require.Equal(t, 1, f.Buffered(), "the primary is known but not serving")
		require.False(t, f.HasRoute())
		f.setProbeResult("a", probeServing)
		require.NoError(t, <-done)
		require.Less(t, time.Since(start), 4100*time.Millisecond)
		require.Zero(t, f.Buffered())
		require.Equal(t, []Recovery{{Target: f.target, FirstResponse: time.Now(), Buffered: 1}}, f.recoveries)
		require.Equal(t, 1, f.store.count("v"))
		require.EqualValues(t, 2, f.LatestRevision())
	})
}

// The scheduler decides in which order woken requests run, so the test observes the wakeups themselves.
func TestBuffer_ReleasesInOrderAndSharesProbes(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setProbeResult("a", probeRefused)
		f.setPrimary("a")
		synctest.Wait()

		const n = 100
		var all sync.WaitGroup
		var wakeups []chan struct{}
		for i := range n {
			all.Go(func() {
				_, err := f.put(strconv.Itoa(i))
				require.NoError(t, err)
			})
			synctest.Wait() // fix the arrival order

			f.Client.mu.Lock()
			last := f.buffered.Back().Value.(chan struct{})
			f.Client.mu.Unlock()
			require.False(t, slices.Contains(wakeups, last), "request %d must join the end of the queue", i)
			wakeups = append(wakeups, last)
		}
		require.Equal(t, n, f.Buffered())

		// A select that is already blocked takes the channel that is closed first.
		for i := range n - 1 {
			all.Go(func() {
				select {
				case <-wakeups[i]:
				case <-wakeups[i+1]:
					t.Errorf("request %d was released before request %d", i+1, i)
				}
			})
		}

		time.Sleep(time.Second)
		require.Less(t, f.probes("a"), 60)
		require.Equal(t, n, f.Buffered())

		f.setProbeResult("a", probeServing)
		all.Wait()
	})
}

func TestBuffer_RejectsWhenFull(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		ctx, cancel := context.WithCancel(t.Context())
		var all sync.WaitGroup
		for range maxBuffered {
			all.Go(func() { _, _ = get(ctx, f) })
		}
		synctest.Wait()
		_, err := f.put("v")
		requireProblem(t, err, problem.Overloaded, "10000 requests are already waiting for a primary")
		cancel()
		all.Wait()
		require.Zero(t, f.Buffered(), "canceled requests leave the buffer")
	})
}

func TestTxn_RetriesWithSameID(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setBehavior("a", sequence(losesResponse, dropsRequest, refusesConn, failsWith(problem.OutcomeUnknown), responds))
		f.setPrimary("a")
		_, err := f.put("v")
		require.NoError(t, err)
		ids := f.requests("a")
		require.Len(t, ids, 5)
		for _, id := range ids {
			require.Equal(t, ids[0], id)
		}
		require.Equal(t, 1, f.store.count("v"))
	})
}

func TestRequest_InFlightMovesToNewPrimary(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setBehavior("a", hangs)
		f.setPrimary("a")
		done := make(chan error, 2)
		for _, send := range []func() error{
			func() error { _, err := f.put("v"); return err },
			func() error { _, err := f.get(); return err },
		} {
			go func() { done <- send() }()
		}
		time.Sleep(time.Second)
		start := time.Now()
		f.setPrimary("b")
		require.NoError(t, <-done)
		require.NoError(t, <-done)
		require.Zero(t, time.Since(start))
		require.ElementsMatch(t, f.requests("a"), f.requests("b"), "the same ids")
	})
}

func TestRequest_BacksOffFromNonPrimary(t *testing.T) {
	for _, code := range []problem.Code{problem.NotPrimary, problem.Fenced, problem.NoPrimary} {
		t.Run(string(code), func(t *testing.T) {
			withFixture(t, nil, func(t *testing.T, f *fixture) {
				f.setBehavior("a", failsWith(code))
				f.setPrimary("a")
				go func() {
					time.Sleep(time.Second)
					f.setPrimary("b")
				}()
				_, err := f.put("v")
				require.NoError(t, err)
				require.Less(t, len(f.requests("a")), 40)
			})
		})
	}
}

// A request fails immediately if the replica reports that the map was deleted. If an earlier response was lost, the
// write may have been applied before the deletion.
func TestTxn_FailsImmediatelyOnDeletedMap(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setPrimary("a")
		for code, b := range map[problem.Code]behavior{
			problem.NoSuchMap: failsWith(problem.NoSuchMap), problem.OutcomeUnknown: sequence(responds, losesResponse, failsWith(problem.NoSuchMap)),
			problem.KeyNotFound: sequence(responds, losesResponse, failsWith(problem.KeyNotFound)), // the map exists and did not apply the write
		} {
			f.setBehavior("a", b)
			start := time.Now()
			var err error
			for err == nil { // a client's first write only learns the session's start position
				_, err = f.put("v")
			}
			requireProblem(t, err, code, "injected error")
			require.Less(t, time.Since(start), time.Second)
		}
	})
}

// When the request timeout expires, the error states correctly whether nothing was applied or the outcome is unknown.
func TestRequest_ReportsOutcomeOnTimeout(t *testing.T) {
	write := func(f *fixture) error { _, err := f.put("v"); return err }
	read := func(f *fixture) error { _, err := f.get(); return err }
	for name, c := range map[string]struct {
		send     func(f *fixture) error
		behavior behavior // nil means no primary
		code     problem.Code
		words    string
	}{
		"a read without a primary":           {read, nil, problem.NoPrimary, "waited for 10s: no primary is available"},
		"a read that hangs":                  {read, hangs, problem.Overloaded, "waited for 10s: primary a did not respond in time"},
		"a read that is lost":                {read, dropsRequest, problem.NoPrimary, "waited for 10s: a did not respond: connection reset"},
		"a read of an unknown outcome":       {read, failsWith(problem.OutcomeUnknown), problem.NoPrimary, "injected error"},
		"a write without a primary":          {write, nil, problem.NoPrimary, "nothing was applied: waited for 10s"},
		"a write that was never sent":        {write, refusesConn, problem.NoPrimary, "nothing was applied: waited for 10s: a did not respond"},
		"a write that no replica accepts":    {write, failsWith(problem.NotPrimary), problem.NoPrimary, "nothing was applied"},
		"a write that is lost":               {write, dropsRequest, problem.OutcomeUnknown, "the idempotency key us1."},
		"a write that hangs":                 {write, hangs, problem.OutcomeUnknown, "the idempotency key us1."},
		"a write of an unknown outcome":      {write, failsWith(problem.OutcomeUnknown), problem.OutcomeUnknown, "injected error"},
		"a write that is lost, then refused": {write, sequence(losesResponse, refusesConn), problem.OutcomeUnknown, "connection refused"},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, nil, func(t *testing.T, f *fixture) {
				if c.behavior != nil {
					f.setBehavior("a", c.behavior)
					f.setPrimary("a")
				}
				start := time.Now()
				err := c.send(f)
				require.Equal(t, DefaultRequestTimeout, time.Since(start))
				requireProblem(t, err, c.code, c.words)
				e, _ := errors.AsType[*problem.Error](err)
				if c.code != problem.OutcomeUnknown {
					require.Equal(t, time.Second, e.RetryAfter)
					require.Empty(t, e.Key)
					return
				}
				// The write stays in the deduplication cache, so the caller can retry it.
				require.Contains(t, e.Detail, e.Key)
				id, err := kv.ParseKey(e.Key)
				require.NoError(t, err)
				f.setBehavior("a", responds)
				for range 3 {
					_, err = f.put("other")
					require.NoError(t, err)
				}
				_, err = put(t.Context(), f, id, "v")
				require.NoError(t, err)
				require.Equal(t, 1, f.store.count("v"))
			})
		})
	}
}

// After a failover, more requests may be buffered than the new primary accepts at once.
func TestRequest_BacksOffFromOverloadedPrimary(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		overloaded := failsWith(problem.Overloaded)
		f.setBehavior("a", sequence(overloaded, overloaded, overloaded, responds))
		f.setPrimary("a")
		for _, send := range []func() error{
			func() error { _, err := f.put("v"); return err },
			func() error { _, err := f.get(); return err },
		} {
			f.setBehavior("a", sequence(overloaded, overloaded, overloaded, responds))
			start := time.Now()
			require.NoError(t, send())
			require.InDelta(t, 0.75, time.Since(start).Seconds(), 0.375)
		}
		before := len(f.requests("a"))
		f.setBehavior("a", overloaded)
		start := time.Now()
		_, err := f.put("w")
		requireProblem(t, err, problem.Overloaded, "nothing was applied: waited for 10s: injected error")
		require.Equal(t, DefaultRequestTimeout, time.Since(start))
		require.InDelta(t, 40, len(f.requests("a"))-before, 20)
	})
}

// Each rejection takes 200 ms, so the timeout would interrupt an attempt of almost every second write.
func TestTxn_TimeoutKeepsOverloadDefinite(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setPrimary("a")
		_, err := f.put("v")
		require.NoError(t, err)

		f.setBehavior("a", func(ctx context.Context, _ func() error) error {
			return respondsAfter(200*time.Millisecond)(ctx, func() error { return failsWith(problem.Overloaded)(ctx, nil) })
		})
		for range 20 {
			_, err := f.put("w")
			requireProblem(t, err, problem.Overloaded, "nothing was applied: waited for 10s")
		}
	})
}

// A session read specifies a revision from an earlier response, so the primary must have it. A later revision is a
// caller error.
func TestRange_RejectsFutureSessionRevision(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setPrimary("a")
		_, err := f.put("v")
		require.NoError(t, err)
		_, err = f.Range(t.Context(), &kv.RangeRequest{Key: "k", Consistency: kv.Session, MinRevision: 2})
		require.NoError(t, err)
		require.Len(t, f.requests("a"), 2, "the read takes one attempt")
		_, err = f.Range(t.Context(), &kv.RangeRequest{Key: "k", Consistency: kv.Session, MinRevision: 3})
		requireProblem(t, err, problem.BadRequest, "revision 3 is in the future: the map is at 2")
		require.Equal(t, kv.Linearizable, f.nodes["a"].lastRead.Consistency, "a linearizable read confirmed the revision")
	})
}

// A later page request may reach a lagging replica that is no longer the primary.
func TestRange_RetriesPageMissingOnFormerPrimary(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setPrimary("a")
		f.setBehavior("a", sequence(failsWith(problem.FutureRevision), failsWith(problem.Fenced)))
		go func() {
			time.Sleep(time.Second)
			f.setPrimary("b")
		}()
		res, err := f.Range(t.Context(), &kv.RangeRequest{Key: "k", End: kv.NoEnd, Consistency: kv.Session, MinRevision: 1, At: 1, Node: "c"})
		require.NoError(t, err)
		require.Equal(t, "b", res.Node)
		f.setBehavior("b", failsWith(problem.FutureRevision))
		_, err = f.Range(t.Context(), &kv.RangeRequest{Key: "k", End: kv.NoEnd, Consistency: kv.Session, MinRevision: 2, At: 2, Node: "c"})
		requireProblem(t, err, problem.FutureRevision, "injected error")
	})
}

// A process that knows it will not get a primary, for example because the monitors reject it, fails requests
// immediately.
func TestRequest_IsNotBufferedByRejectedProcess(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		errC := make(chan error, 1)
		go func() {
			_, err := f.put("v")
			errC <- err
		}()
		time.Sleep(time.Second)
		start := time.Now()
		f.change(func() { f.rejectReason = "m1 refuses this node: its name is in use" })
		requireProblem(t, <-errC, problem.NoPrimary, "nothing was applied: m1 refuses this node: its name is in use")
		_, err := f.get()
		requireProblem(t, err, problem.NoPrimary, "m1 refuses this node")
		require.Zero(t, time.Since(start))

		// A serving primary is still used.
		f.setPrimary("a")
		synctest.Wait()
		_, err = f.get()
		require.NoError(t, err)
		f.change(func() { f.rejectReason = "injected error" })
		synctest.Wait()
		_, err = f.get()
		require.NoError(t, err)
		require.Equal(t, 1, f.probes("a"), "the connection is reused")
	})
}

// An error from a former primary is not reported once another primary has been tried.
func TestRequest_ReportsErrorOfLatestPrimary(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setBehavior("a", sequence(failsWith(problem.NotPrimary), hangs))
		f.setBehavior("b", hangs)
		f.setPrimary("a")
		_, err := f.get()
		requireProblem(t, err, problem.NoPrimary, "waited for 10s: injected error")
		f.setBehavior("a", sequence(failsWith(problem.NotPrimary), hangs))
		time.AfterFunc(time.Second, func() { f.setPrimary("b") })
		_, err = f.get()
		requireProblem(t, err, problem.Overloaded, "waited for 10s: primary b did not respond in time")
	})
}

// A rejection caused by a replica's own state is not cached for deduplication. It therefore ends a write only if no
// earlier attempt may have been applied.
func TestTxn_RetriesUncachedRejectionWhileInDoubt(t *testing.T) {
	for _, code := range []problem.Code{problem.Overloaded, problem.TooFewReplicas, problem.DiskFull} {
		t.Run(string(code), func(t *testing.T) {
			withFixture(t, nil, func(t *testing.T, f *fixture) {
				f.setBehavior("a", failsWith(code))
				f.setPrimary("a")
				_, err := f.put("v")
				requireProblem(t, err, code, "injected error")
				if code == problem.TooFewReplicas { // The others are retried for a while.
					require.Len(t, f.requests("a"), 1)
				}
				f.setBehavior("a", sequence(losesResponse, failsWith(code), failsWith(code), responds))
				_, err = f.put("w")
				require.NoError(t, err)
				require.Equal(t, 1, f.store.count("w"))
			})
		})
	}
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setBehavior("a", sequence(dropsRequest, failsWith(problem.OutOfMemory)))
		f.setPrimary("a")
		_, err := f.put("v")
		requireProblem(t, err, problem.OutOfMemory, "injected error")
	})
}

func TestTxn_HandlesExpiredSession(t *testing.T) {
	expired := func(seq protocol.Seq) behavior {
		return func(context.Context, func() error) error {
			return &problem.Error{Code: problem.SessionExpired, Detail: "forgotten", Seq: uint64(seq)}
		}
	}
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setPrimary("a")
		_, err := f.put("first")
		require.NoError(t, err)
		time.Sleep(time.Hour)
		_, err = f.put("v")
		require.NoError(t, err, "the write is retried with a new ID")
		ids := f.requests("a")
		require.Len(t, ids, 3)
		require.NotEqual(t, ids[1], ids[2])

		// An attempt may have been applied, and its cached response expired with the session.
		f.setBehavior("a", sequence(losesResponse, expired(100), responds))
		start := time.Now()
		_, err = f.put("w")
		requireProblem(t, err, problem.OutcomeUnknown, "forgotten")
		require.Zero(t, time.Since(start))
		require.Equal(t, 1, f.store.count("w"))

		// The map has lost the history that contains the session's start position.
		f.store.latest = 90
		f.setBehavior("a", sequence(expired(90), responds))
		_, err = f.put("x")
		require.NoError(t, err)
	})
}

// Every map rejects a session with StartSeq 0. A new client's first attempt therefore only learns a position, and has
// no effect even if its response is lost.
func TestTxn_FirstWriteDiscoversPosition(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.ids = newIDSource()
		f.setBehavior("a", dropsRequest)
		f.setPrimary("a")
		_, err := f.put("v")
		requireProblem(t, err, problem.NoPrimary, "nothing was applied")
		f.setBehavior("a", responds)
		_, err = f.put("v")
		require.NoError(t, err)
		require.Equal(t, 1, f.store.count("v"))
	})
}

func TestTxn_KeepsCallerIdempotencyKey(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setBehavior("a", sequence(losesResponse, responds))
		f.setPrimary("a")
		_, err := put(t.Context(), f, kv.ID{Key: "mine"}, "v")
		require.NoError(t, err)
		require.Equal(t, []string{"mine", "mine"}, f.requests("a"))
		f.setBehavior("a", dropsRequest)
		_, err = put(t.Context(), f, kv.ID{Key: "mine"}, "v")
		e, _ := errors.AsType[*problem.Error](err)
		require.Equal(t, "mine", e.Key)
		require.Equal(t, 1, f.store.count("v"))
		f.setBehavior("a", refusesConn)
		_, err = put(t.Context(), f, kv.ID{Key: "mine"}, "v")
		requireProblem(t, err, problem.NoPrimary, "nothing was applied by this request")

		_, err = f.Txn(t.Context(), &kv.Txn{Then: []kv.Op{{Kind: kv.OpRange, Key: "k"}}})
		requireProblem(t, err, problem.NoPrimary, "waited for 10s: a did not respond")
		calls := f.requests("a")
		require.Empty(t, calls[len(calls)-1], "a read-only transaction has no ID")
	})
}

func TestRequest_CancellationKeepsRoute(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setBehavior("a", hangs)
		f.setPrimary("a")
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := put(ctx, f, kv.ID{}, "v")
		requireProblem(t, err, problem.OutcomeUnknown, "us1.")
		_, err = get(ctx, f)
		requireProblem(t, err, problem.Overloaded, "primary a did not respond in time")
		ctx, cancel = context.WithCancel(t.Context())
		cancel()
		_, err = put(ctx, f, kv.ID{}, "v")
		requireProblem(t, err, problem.NoPrimary, "nothing was applied: the request was cancelled")
		require.True(t, f.HasRoute())
		require.Len(t, f.requests("a"), 1, "a canceled request is not sent")
		require.Equal(t, 1, f.probes("a"))
	})
}

func TestRequest_IsValidatedBeforeSending(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		_, err := f.Txn(t.Context(), &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut}}})
		requireProblem(t, err, problem.BadRequest, "key is empty")
		_, err = f.Range(t.Context(), &kv.RangeRequest{Key: "k", Limit: -1})
		requireProblem(t, err, problem.BadRequest, "limit")
		_, err = f.Watch(t.Context(), &kv.WatchRequest{Key: "b", End: "a"})
		requireProblem(t, err, problem.BadRequest, "is before start")
	})
}

func TestDrain_FailsOnlyBufferedRequests(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		done := make(chan error, 1)
		go func() {
			_, err := f.put("v")
			done <- err
		}()
		synctest.Wait()
		f.Drain()
		requireProblem(t, <-done, problem.NoPrimary, "nothing was applied: this process is stopping")
		_, err := f.get()
		requireProblem(t, err, problem.NoPrimary, "this process is stopping")
		f.setPrimary("a")
		synctest.Wait()
		_, err = f.put("v")
		require.NoError(t, err, "requests that need no buffering still succeed")
	})
}

// chaos injects every kind of fault into requests.
type chaos struct {
	fixture *fixture
	mu      sync.Mutex // guards rng
	rng     *rand.Rand
	// delayed tracks the requests that arrive after their sender has abandoned them.
	delayed sync.WaitGroup
}

func (c *chaos) intN(n int) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.rng.IntN(n)
}

// asPrimary returns the behavior of the named node as the primary of epoch.
func (c *chaos) asPrimary(name string, epoch protocol.Epoch) behavior {
	deposed := func() bool {
		now, _ := c.fixture.currentRoute()
		return now.target() != Target{name, name, epoch}
	}
	return func(ctx context.Context, apply func() error) error {
		if deposed() {
			return failsWith(problem.NotPrimary)(ctx, apply)
		}
		switch c.intN(20) {
		case 0:
			return losesResponse(ctx, apply)
		case 1:
			return dropsRequest(ctx, apply)
		case 2:
			c.delayed.Go(func() {
				time.Sleep(time.Duration(c.intN(3000)) * time.Millisecond)
				if !deposed() {
					_ = apply() // the response is lost
				}
			})
			return errLost
		case 3:
			return refusesConn(ctx, apply)
		case 4:
			return hangs(ctx, apply)
		case 5:
			return failsWith(problem.Overloaded)(ctx, apply)
		case 6:
			_ = apply() // applied by a replica that was already deposed
			return failsWith(problem.OutcomeUnknown)(ctx, apply)
		}
		return respondsAfter(time.Duration(c.intN(20))*time.Millisecond)(ctx, apply)
	}
}

// Whatever happens to the attempts, the reported outcome is accurate: the write was applied once or not at all, or a
// retry with the idempotency key applies it exactly once.
func TestTxn_ReportsTrueOutcomeUnderChaos(t *testing.T) {
	for seed := range uint64(20) {
		withFixture(t, func(_ *fixture, o *Options) { o.RequestTimeout = 2 * time.Second }, func(t *testing.T, f *fixture) {
			c := &chaos{fixture: f, rng: rand.New(rand.NewPCG(seed, 1))}
			stopFailovers := f.run(func(ctx context.Context) error {
				for epoch := protocol.Epoch(1); sleep(ctx, time.Duration(c.intN(2000))*time.Millisecond) == nil; epoch++ {
					name := []string{"a", "b", ""}[c.intN(3)]
					if name != "" {
						f.setBehavior(name, c.asPrimary(name, epoch))
					}
					f.setPrimary(name)
				}
				return nil
			})
			var writers sync.WaitGroup
			for w := range 10 {
				writers.Go(func() {
					for i := range 20 {
						value := strconv.Itoa(w) + "." + strconv.Itoa(i)
						_, err := f.put(value)
						for problem.CodeOf(err) == problem.OutcomeUnknown {
							e, _ := errors.AsType[*problem.Error](err)
							id, parseErr := kv.ParseKey(e.Key)
							require.NoError(t, parseErr)
							_, err = put(t.Context(), f, id, value)
						}
						want := 1
						if err != nil {
							require.Contains(t, []problem.Code{problem.NoPrimary, problem.Overloaded}, problem.CodeOf(err))
							want = 0
						}
						require.Equal(t, want, f.store.count(value), "%v", err)
						time.Sleep(time.Duration(c.intN(100)) * time.Millisecond)
						if i == 10 {
							time.Sleep(11 * time.Minute) // let the session expire
						}
					}
				})
			}
			writers.Wait()
			stopFailovers()
			c.delayed.Wait()
			for value, n := range f.store.applied {
				require.Equal(t, 1, n, value)
			}
		})
	}
}

// Requests that stalled or were rejected together must not retry in lockstep.
func TestRetryDelay_IsJittered(t *testing.T) {
	require.Zero(t, (&request{}).retryDelay(1))
	for _, x := range []*request{{connReplaced: true}, {lastErr: problem.Errorf(problem.Overloaded, "full")}} {
		seen := map[time.Duration]bool{}
		for range 100 {
			d := x.retryDelay(1)
			require.GreaterOrEqual(t, d, overloadDelay/2)
			require.Less(t, d, 2*overloadDelay)
			seen[d] = true
		}
		require.Greater(t, len(seen), 50)
	}
}
