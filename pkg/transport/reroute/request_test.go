package reroute

import (
	"context"
	"errors"
	"math/rand/v2"
	"runtime"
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
		require.Equal(t, 1, f.Buffered(), "it is named, and does not serve")
		require.False(t, f.HasRoute())
		f.setProbeResult("a", probeServing)
		require.NoError(t, <-done)
		require.Less(t, time.Since(start), 4100*time.Millisecond)
		require.Zero(t, f.Buffered())
		require.Equal(t, []Reopening{{Target: f.target, First: time.Now(), Held: 1}}, f.opened)
		require.Equal(t, 1, f.store.count("v"))
		require.EqualValues(t, 2, f.LatestRevision())
	})
}

func TestBuffer_ReleasesInOrderAndSharesProbes(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // with several the scheduler mixes them
	// Even so it mixes them now and then. It never sorts them: in a random order they lose 16n places.
	const n = 100
	late := placesLost(t, n)
	for round := 1; round < 20 && late >= 5*n; round++ {
		late = placesLost(t, n)
	}
	require.Less(t, late, 5*n)
}

// placesLost holds n writes, and returns by how many places they are answered later than they came, together.
func placesLost(t *testing.T, n int) (late int) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setProbeResult("a", probeRefused)
		f.setPrimary("a")
		order := make(chan int, n)
		var all sync.WaitGroup
		for i := range n {
			all.Go(func() {
				_, err := f.put(strconv.Itoa(i))
				require.NoError(t, err)
				order <- i
			})
			synctest.Wait() // so that the order is certain
		}
		require.Equal(t, n, f.Buffered())
		time.Sleep(time.Second)
		require.Less(t, f.probes("a"), 60)
		f.setProbeResult("a", probeServing)
		all.Wait()
		for place := range n {
			late += max(place-<-order, 0)
		}
	})
	return late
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
		require.Zero(t, f.Buffered(), "a caller that has gone is not held")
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
		for _, ask := range []func() error{
			func() error { _, err := f.put("v"); return err },
			func() error { _, err := f.get(); return err },
		} {
			go func() { done <- ask() }()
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

// The replica says that the map was dropped, which ends a request at once. A write whose first
// answer was lost may have been applied before.
func TestTxn_FailsImmediatelyOnDeletedMap(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setPrimary("a")
		for code, act := range map[problem.Code]behavior{
			problem.NoSuchMap: failsWith(problem.NoSuchMap), problem.OutcomeUnknown: sequence(responds, losesResponse, failsWith(problem.NoSuchMap)),
			problem.KeyNotFound: sequence(responds, losesResponse, failsWith(problem.KeyNotFound)), // of a map that is there, and has not applied it
		} {
			f.setBehavior("a", act)
			start := time.Now()
			var err error
			for err == nil { // the first write of a client only learns when its session begins
				_, err = f.put("v")
			}
			requireProblem(t, err, code, "so it is")
			require.Less(t, time.Since(start), time.Second)
		}
	})
}

// At the end of the hold the caller learns which is true: nothing was applied, or it cannot
// be known.
func TestRequest_ReportsOutcomeOnTimeout(t *testing.T) {
	write := func(f *fixture) error { _, err := f.put("v"); return err }
	read := func(f *fixture) error { _, err := f.get(); return err }
	for name, c := range map[string]struct {
		ask      func(f *fixture) error
		behavior behavior // nil: there is no primary
		code     problem.Code
		words    string
	}{
		"a read without a primary":          {read, nil, problem.NoPrimary, "waited for 10s: no primary is available"},
		"a read that hangs":                 {read, hangs, problem.Overloaded, "waited for 10s: primary a did not respond in time"},
		"a read that is lost":               {read, dropsRequest, problem.NoPrimary, "waited for 10s: a did not respond: connection reset"},
		"a read of an unknown outcome":      {read, failsWith(problem.OutcomeUnknown), problem.NoPrimary, "so it is"},
		"a write without a primary":         {write, nil, problem.NoPrimary, "nothing was applied: waited for 10s"},
		"a write that was never sent":       {write, refusesConn, problem.NoPrimary, "nothing was applied: waited for 10s: a did not respond"},
		"a write that no replica takes":     {write, failsWith(problem.NotPrimary), problem.NoPrimary, "nothing was applied"},
		"a write that is lost":              {write, dropsRequest, problem.OutcomeUnknown, "the idempotency key us1."},
		"a write that hangs":                {write, hangs, problem.OutcomeUnknown, "the idempotency key us1."},
		"a write of an unknown outcome":     {write, failsWith(problem.OutcomeUnknown), problem.OutcomeUnknown, "so it is"},
		"a write that is lost, and refused": {write, sequence(losesResponse, refusesConn), problem.OutcomeUnknown, "connection refused"},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, nil, func(t *testing.T, f *fixture) {
				if c.behavior != nil {
					f.setBehavior("a", c.behavior)
					f.setPrimary("a")
				}
				start := time.Now()
				err := c.ask(f)
				require.Equal(t, DefaultRequestTimeout, time.Since(start))
				requireProblem(t, err, c.code, c.words)
				e, _ := errors.AsType[*problem.Error](err)
				if c.code != problem.OutcomeUnknown {
					require.Equal(t, time.Second, e.RetryAfter)
					require.Empty(t, e.Key)
					return
				}
				// The map goes on remembering the write, so that the caller can ask again.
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

// After a failover more requests are held than the new primary takes at once.
func TestRequest_BacksOffFromOverloadedPrimary(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		overloaded := failsWith(problem.Overloaded)
		f.setBehavior("a", sequence(overloaded, overloaded, overloaded, responds))
		f.setPrimary("a")
		for _, ask := range []func() error{
			func() error { _, err := f.put("v"); return err },
			func() error { _, err := f.get(); return err },
		} {
			f.setBehavior("a", sequence(overloaded, overloaded, overloaded, responds))
			start := time.Now()
			require.NoError(t, ask())
			require.InDelta(t, 0.75, time.Since(start).Seconds(), 0.375)
		}
		before := len(f.requests("a"))
		f.setBehavior("a", overloaded)
		start := time.Now()
		_, err := f.put("w")
		requireProblem(t, err, problem.Overloaded, "nothing was applied: waited for 10s: so it is")
		require.Equal(t, DefaultRequestTimeout, time.Since(start))
		require.InDelta(t, 40, len(f.requests("a"))-before, 20)
	})
}

// A session read names a revision that was answered, so the primary has it. One that it lacks
// is a mistake of the caller.
func TestRange_RejectsFutureSessionRevision(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setPrimary("a")
		_, err := f.put("v")
		require.NoError(t, err)
		_, err = f.Range(t.Context(), &kv.RangeRequest{Key: "k", Consistency: kv.Session, MinRevision: 2})
		require.NoError(t, err)
		require.Len(t, f.requests("a"), 2, "it is asked once")
		_, err = f.Range(t.Context(), &kv.RangeRequest{Key: "k", Consistency: kv.Session, MinRevision: 3})
		requireProblem(t, err, problem.BadRequest, "revision 3 is in the future: the map is at 2")
		require.Equal(t, kv.Linearizable, f.nodes["a"].lastRead.Consistency, "it has confirmed that")
	})
}

// A further page may come to a replica that is behind, and is not the primary any more.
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
		requireProblem(t, err, problem.FutureRevision, "so it is")
	})
}

// A process may know that it will have no primary, for example because the monitors refuse it.
// Nothing waits then.
func TestRequest_IsNotBufferedByRejectedProcess(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		held := make(chan error, 1)
		go func() {
			_, err := f.put("v")
			held <- err
		}()
		time.Sleep(time.Second)
		start := time.Now()
		f.change(func() { f.refused = "m1 refuses this node: its name is in use" })
		requireProblem(t, <-held, problem.NoPrimary, "nothing was applied: m1 refuses this node: its name is in use")
		_, err := f.get()
		requireProblem(t, err, problem.NoPrimary, "m1 refuses this node")
		require.Zero(t, time.Since(start))

		// A primary that serves is asked all the same.
		f.setPrimary("a")
		synctest.Wait()
		_, err = f.get()
		require.NoError(t, err)
		f.change(func() { f.refused = "so it is" })
		synctest.Wait()
		_, err = f.get()
		require.NoError(t, err)
		require.Equal(t, 1, f.probes("a"), "the connection stays")
	})
}

// What an earlier primary said is no reason once another one was asked.
func TestRequest_ReportsErrorOfLatestPrimary(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		f.setBehavior("a", sequence(failsWith(problem.NotPrimary), hangs))
		f.setBehavior("b", hangs)
		f.setPrimary("a")
		_, err := f.get()
		requireProblem(t, err, problem.NoPrimary, "waited for 10s: so it is")
		f.setBehavior("a", sequence(failsWith(problem.NotPrimary), hangs))
		time.AfterFunc(time.Second, func() { f.setPrimary("b") })
		_, err = f.get()
		requireProblem(t, err, problem.Overloaded, "waited for 10s: primary b did not respond in time")
	})
}

// What a replica says of its own state ends a write only if no earlier attempt may have been
// carried out: the map does not remember having said so.
func TestTxn_InDoubtEndsOnlyWithDeduplicatedResponse(t *testing.T) {
	for _, code := range []problem.Code{problem.Overloaded, problem.TooFewReplicas, problem.DiskFull} {
		t.Run(string(code), func(t *testing.T) {
			withFixture(t, nil, func(t *testing.T, f *fixture) {
				f.setBehavior("a", failsWith(code))
				f.setPrimary("a")
				_, err := f.put("v")
				requireProblem(t, err, code, "so it is")
				if code != problem.Overloaded { // which may pass within the hold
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
		requireProblem(t, err, problem.OutOfMemory, "so it is")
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
		require.NoError(t, err, "it gets another id")
		ids := f.requests("a")
		require.Len(t, ids, 3)
		require.NotEqual(t, ids[1], ids[2])

		// An attempt may have been carried out, and its answer dropped with the session.
		f.setBehavior("a", sequence(losesResponse, expired(100), responds))
		start := time.Now()
		_, err = f.put("w")
		requireProblem(t, err, problem.OutcomeUnknown, "forgotten")
		require.Zero(t, time.Since(start))
		require.Equal(t, 1, f.store.count("w"))

		// The map has lost the history in which the session was born.
		f.store.latest = 90
		f.setBehavior("a", sequence(expired(90), responds))
		_, err = f.put("x")
		require.NoError(t, err)
	})
}

// No map takes what was born at 0: with its first write a new client learns a position, and
// an attempt of which the answer is lost has changed nothing.
func TestTxn_FirstWriteLearnsPosition(t *testing.T) {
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
		asked := f.requests("a")
		require.Empty(t, asked[len(asked)-1], "a transaction that only reads has no id")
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
		require.Len(t, f.requests("a"), 1, "nothing is sent for a caller that has gone")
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
		require.NoError(t, err, "what need not wait goes on")
	})
}

// chaos does to requests all that can happen to them.
type chaos struct {
	fixture *fixture
	mu      sync.Mutex // guards rng
	rng     *rand.Rand
	// late are copies of requests that arrive after their sender has given them up.
	late sync.WaitGroup
}

func (c *chaos) intN(n int) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.rng.IntN(n)
}

// asPrimary is what the node does as the primary of an epoch.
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
			c.late.Go(func() {
				time.Sleep(time.Duration(c.intN(3000)) * time.Millisecond)
				if !deposed() {
					_ = apply() // its answer is lost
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
			_ = apply() // the replica was deposed before it knew
			return failsWith(problem.OutcomeUnknown)(ctx, apply)
		}
		return respondsAfter(time.Duration(c.intN(20))*time.Millisecond)(ctx, apply)
	}
}

// Whatever happens to the attempts, what the caller is told is true: a write was applied
// once, or not at all, or asking again with the key makes it once.
func TestTxn_ReportsTrueOutcomeUnderChaos(t *testing.T) {
	for seed := range uint64(20) {
		withFixture(t, func(_ *fixture, o *Options) { o.RequestTimeout = 2 * time.Second }, func(t *testing.T, f *fixture) {
			c := &chaos{fixture: f, rng: rand.New(rand.NewPCG(seed, 1))}
			failovers := f.run(func(ctx context.Context) error {
				for epoch := protocol.Epoch(1); wait(ctx, time.Duration(c.intN(2000))*time.Millisecond) == nil; epoch++ {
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
							id, bad := kv.ParseKey(e.Key)
							require.NoError(t, bad)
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
							time.Sleep(11 * time.Minute) // the map forgets the session
						}
					}
				})
			}
			writers.Wait()
			failovers()
			c.late.Wait()
			for value, n := range f.store.applied {
				require.Equal(t, 1, n, value)
			}
		})
	}
}

// Requests that were stuck, or refused, together do not come back together.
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
