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

func TestARequestIsHeldUntilThePrimaryServes(t *testing.T) {
	play(t, nil, func(t *testing.T, s *scene) {
		s.serves("a", no)
		began := time.Now()
		done := make(chan error, 1)
		go func() {
			_, err := s.put("v")
			done <- err
		}()
		time.Sleep(3 * time.Second)
		require.Equal(t, 1, s.Held())
		s.names("a")
		time.Sleep(time.Second)
		require.Equal(t, 1, s.Held(), "it is named, and does not serve")
		require.False(t, s.Open())
		s.serves("a", yes)
		require.NoError(t, <-done)
		require.Less(t, time.Since(began), 4100*time.Millisecond)
		require.Zero(t, s.Held())
		require.Equal(t, []Reopening{{Target: s.target, Closed: began, Opened: time.Now(), First: time.Now(), Held: 1}}, s.opened)
		require.Equal(t, 1, s.ledger.count("v"))
		require.EqualValues(t, 2, s.Newest())
	})
}

func TestHeldRequestsGoInOrderAndOneProbesForAll(t *testing.T) {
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
	play(t, nil, func(t *testing.T, s *scene) {
		s.serves("a", gone)
		s.names("a")
		order := make(chan int, n)
		var all sync.WaitGroup
		for i := range n {
			all.Go(func() {
				_, err := s.put(strconv.Itoa(i))
				require.NoError(t, err)
				order <- i
			})
			synctest.Wait() // so that the order is certain
		}
		require.Equal(t, n, s.Held())
		time.Sleep(time.Second)
		require.Less(t, s.probes("a"), 60)
		s.serves("a", yes)
		all.Wait()
		for place := range n {
			late += max(place-<-order, 0)
		}
	})
	return late
}

func TestTooManyAreNotHeld(t *testing.T) {
	play(t, nil, func(t *testing.T, s *scene) {
		ctx, cancel := context.WithCancel(t.Context())
		var all sync.WaitGroup
		for range maxHeld {
			all.Go(func() { _, _ = get(ctx, s) })
		}
		synctest.Wait()
		_, err := s.put("v")
		requireProblem(t, err, problem.Overloaded, "10000 requests wait for a primary")
		cancel()
		all.Wait()
		require.Zero(t, s.Held(), "a caller that has gone is not held")
	})
}

func TestALostAnswerIsAskedForAgainWithTheSameID(t *testing.T) {
	play(t, nil, func(t *testing.T, s *scene) {
		s.does("a", inTurn(loses, drops, refuses, says(problem.OutcomeUnknown), answers))
		s.names("a")
		_, err := s.put("v")
		require.NoError(t, err)
		ids := s.asked("a")
		require.Len(t, ids, 5)
		for _, id := range ids {
			require.Equal(t, ids[0], id)
		}
		require.Equal(t, 1, s.ledger.count("v"))
	})
}

func TestWhatIsUnderWayToAnOldPrimaryIsSentToTheNext(t *testing.T) {
	play(t, nil, func(t *testing.T, s *scene) {
		s.does("a", hangs)
		s.names("a")
		done := make(chan error, 2)
		for _, ask := range []func() error{
			func() error { _, err := s.put("v"); return err },
			func() error { _, err := s.get(); return err },
		} {
			go func() { done <- ask() }()
		}
		time.Sleep(time.Second)
		began := time.Now()
		s.names("b")
		require.NoError(t, <-done)
		require.NoError(t, <-done)
		require.Zero(t, time.Since(began))
		require.ElementsMatch(t, s.asked("a"), s.asked("b"), "the same ids")
	})
}

func TestANodeThatIsNotThePrimaryIsAskedAtAPace(t *testing.T) {
	for _, code := range []problem.Code{problem.NotPrimary, problem.Fenced, problem.NoPrimary} {
		t.Run(string(code), func(t *testing.T) {
			play(t, nil, func(t *testing.T, s *scene) {
				s.does("a", says(code))
				s.names("a")
				go func() {
					time.Sleep(time.Second)
					s.names("b")
				}()
				_, err := s.put("v")
				require.NoError(t, err)
				require.Less(t, len(s.asked("a")), 40)
			})
		})
	}
}

// The replica says that the map was dropped, which ends a request at once. A write whose first
// answer was lost may have been applied before.
func TestTheMapWasDropped(t *testing.T) {
	play(t, nil, func(t *testing.T, s *scene) {
		s.names("a")
		for code, act := range map[problem.Code]act{
			problem.NotFound: says(problem.NotFound), problem.OutcomeUnknown: inTurn(answers, loses, says(problem.NotFound)),
			problem.KeyNotFound: inTurn(answers, loses, says(problem.KeyNotFound)), // of a map that is there, and has not applied it
		} {
			s.does("a", act)
			began := time.Now()
			var err error
			for err == nil { // the first write of a client only learns when its session begins
				_, err = s.put("v")
			}
			requireProblem(t, err, code, "so it is")
			require.Less(t, time.Since(began), time.Second)
		}
	})
}

// At the end of the hold the caller learns which is true: nothing was applied, or it cannot
// be known.
func TestTheEndOfTheHold(t *testing.T) {
	write := func(s *scene) error { _, err := s.put("v"); return err }
	read := func(s *scene) error { _, err := s.get(); return err }
	for name, c := range map[string]struct {
		ask   func(s *scene) error
		act   act // nil: there is no primary
		code  problem.Code
		words string
	}{
		"a read without a primary":          {read, nil, problem.NoPrimary, "waited for 10s: there is no primary now"},
		"a read that hangs":                 {read, hangs, problem.Overloaded, "waited for 10s: a is the primary and did not answer in time"},
		"a read that is lost":               {read, drops, problem.NoPrimary, "waited for 10s: a did not answer: connection reset"},
		"a read of an unknown outcome":      {read, says(problem.OutcomeUnknown), problem.NoPrimary, "so it is"},
		"a write without a primary":         {write, nil, problem.NoPrimary, "nothing was applied: waited for 10s"},
		"a write that was never sent":       {write, refuses, problem.NoPrimary, "nothing was applied: waited for 10s: a did not answer"},
		"a write that no replica takes":     {write, says(problem.NotPrimary), problem.NoPrimary, "nothing was applied"},
		"a write that is lost":              {write, drops, problem.OutcomeUnknown, "the idempotency key us1."},
		"a write that hangs":                {write, hangs, problem.OutcomeUnknown, "the idempotency key us1."},
		"a write of an unknown outcome":     {write, says(problem.OutcomeUnknown), problem.OutcomeUnknown, "so it is"},
		"a write that is lost, and refused": {write, inTurn(loses, refuses), problem.OutcomeUnknown, "connection refused"},
	} {
		t.Run(name, func(t *testing.T) {
			play(t, nil, func(t *testing.T, s *scene) {
				if c.act != nil {
					s.does("a", c.act)
					s.names("a")
				}
				began := time.Now()
				err := c.ask(s)
				require.Equal(t, DefaultHold, time.Since(began))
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
				s.does("a", answers)
				for range 3 {
					_, err = s.put("other")
					require.NoError(t, err)
				}
				_, err = put(t.Context(), s, id, "v")
				require.NoError(t, err)
				require.Equal(t, 1, s.ledger.count("v"))
			})
		})
	}
}

// After a failover more requests are held than the new primary takes at once.
func TestAPrimaryThatIsOverloadedIsAskedAgainLater(t *testing.T) {
	play(t, nil, func(t *testing.T, s *scene) {
		overloaded := says(problem.Overloaded)
		s.does("a", inTurn(overloaded, overloaded, overloaded, answers))
		s.names("a")
		for _, ask := range []func() error{
			func() error { _, err := s.put("v"); return err },
			func() error { _, err := s.get(); return err },
		} {
			s.does("a", inTurn(overloaded, overloaded, overloaded, answers))
			began := time.Now()
			require.NoError(t, ask())
			require.InDelta(t, 0.75, time.Since(began).Seconds(), 0.375)
		}
		before := len(s.asked("a"))
		s.does("a", overloaded)
		began := time.Now()
		_, err := s.put("w")
		requireProblem(t, err, problem.Overloaded, "nothing was applied: waited for 10s: so it is")
		require.Equal(t, DefaultHold, time.Since(began))
		require.InDelta(t, 40, len(s.asked("a"))-before, 20)
	})
}

// A session read names a revision that was answered, so the primary has it. One that it lacks
// is a mistake of the caller.
func TestASessionReadOfARevisionThatIsStillToCome(t *testing.T) {
	play(t, nil, func(t *testing.T, s *scene) {
		s.names("a")
		_, err := s.put("v")
		require.NoError(t, err)
		_, err = s.Range(t.Context(), &kv.RangeRequest{Key: "k", Level: kv.Session, Least: 2})
		require.NoError(t, err)
		require.Len(t, s.asked("a"), 2, "it is asked once")
		_, err = s.Range(t.Context(), &kv.RangeRequest{Key: "k", Level: kv.Session, Least: 3})
		requireProblem(t, err, problem.BadRequest, "revision 3 is still to come: the map is at 2")
		require.Equal(t, kv.Linearizable, s.nodes["a"].read.Level, "it has confirmed that")
	})
}

// A further page may come to a replica that is behind, and is not the primary any more.
func TestAPageThatAnOldPrimaryDoesNotHave(t *testing.T) {
	play(t, nil, func(t *testing.T, s *scene) {
		s.names("a")
		s.does("a", inTurn(says(problem.FutureRevision), says(problem.Fenced)))
		go func() {
			time.Sleep(time.Second)
			s.names("b")
		}()
		res, err := s.Range(t.Context(), &kv.RangeRequest{Key: "k", End: kv.NoEnd, Level: kv.Session, Least: 1, At: 1, Node: "c"})
		require.NoError(t, err)
		require.Equal(t, "b", res.Node)
		s.does("b", says(problem.FutureRevision))
		_, err = s.Range(t.Context(), &kv.RangeRequest{Key: "k", End: kv.NoEnd, Level: kv.Session, Least: 2, At: 2, Node: "c"})
		requireProblem(t, err, problem.FutureRevision, "so it is")
	})
}

// A process may know that it will have no primary, for example because the monitors refuse it.
// Nothing waits then.
func TestAProcessThatIsRefusedHoldsNothing(t *testing.T) {
	play(t, nil, func(t *testing.T, s *scene) {
		held := make(chan error, 1)
		go func() {
			_, err := s.put("v")
			held <- err
		}()
		time.Sleep(time.Second)
		began := time.Now()
		s.change(func() { s.refused = "m1 refuses this node: its name is in use" })
		requireProblem(t, <-held, problem.NoPrimary, "nothing was applied: m1 refuses this node: its name is in use")
		_, err := s.get()
		requireProblem(t, err, problem.NoPrimary, "m1 refuses this node")
		require.Zero(t, time.Since(began))

		// A primary that serves is asked all the same.
		s.names("a")
		synctest.Wait()
		_, err = s.get()
		require.NoError(t, err)
		s.change(func() { s.refused = "so it is" })
		synctest.Wait()
		_, err = s.get()
		require.NoError(t, err)
		require.Equal(t, 1, s.probes("a"), "the connection stays")
	})
}

// What an earlier primary said is no reason once another one was asked.
func TestTheReasonIsThatOfTheNewestPrimary(t *testing.T) {
	play(t, nil, func(t *testing.T, s *scene) {
		s.does("a", inTurn(says(problem.NotPrimary), hangs))
		s.does("b", hangs)
		s.names("a")
		_, err := s.get()
		requireProblem(t, err, problem.NoPrimary, "waited for 10s: so it is")
		s.does("a", inTurn(says(problem.NotPrimary), hangs))
		time.AfterFunc(time.Second, func() { s.names("b") })
		_, err = s.get()
		requireProblem(t, err, problem.Overloaded, "waited for 10s: b is the primary and did not answer in time")
	})
}

// What a replica says of its own state ends a write only if no earlier attempt may have been
// carried out: the map does not remember having said so.
func TestOnlyARememberedAnswerEndsAWriteThatMayHaveBeenApplied(t *testing.T) {
	for _, code := range []problem.Code{problem.Overloaded, problem.TooFewCopies, problem.DiskFull} {
		t.Run(string(code), func(t *testing.T) {
			play(t, nil, func(t *testing.T, s *scene) {
				s.does("a", says(code))
				s.names("a")
				_, err := s.put("v")
				requireProblem(t, err, code, "so it is")
				if code != problem.Overloaded { // which may pass within the hold
					require.Len(t, s.asked("a"), 1)
				}
				s.does("a", inTurn(loses, says(code), says(code), answers))
				_, err = s.put("w")
				require.NoError(t, err)
				require.Equal(t, 1, s.ledger.count("w"))
			})
		})
	}
	play(t, nil, func(t *testing.T, s *scene) {
		s.does("a", inTurn(drops, says(problem.OutOfMemory)))
		s.names("a")
		_, err := s.put("v")
		requireProblem(t, err, problem.OutOfMemory, "so it is")
	})
}

func TestASessionThatTheMapHasForgotten(t *testing.T) {
	expired := func(seq protocol.Seq) act {
		return func(context.Context, func() error) error {
			return &problem.Error{Code: problem.SessionExpired, Detail: "forgotten", Seq: uint64(seq)}
		}
	}
	play(t, nil, func(t *testing.T, s *scene) {
		s.names("a")
		_, err := s.put("first")
		require.NoError(t, err)
		time.Sleep(time.Hour)
		_, err = s.put("v")
		require.NoError(t, err, "it gets another id")
		ids := s.asked("a")
		require.Len(t, ids, 3)
		require.NotEqual(t, ids[1], ids[2])

		// An attempt may have been carried out, and its answer dropped with the session.
		s.does("a", inTurn(loses, expired(100), answers))
		began := time.Now()
		_, err = s.put("w")
		requireProblem(t, err, problem.OutcomeUnknown, "forgotten")
		require.Zero(t, time.Since(began))
		require.Equal(t, 1, s.ledger.count("w"))

		// The map has lost the history in which the session was born.
		s.ledger.newest = 90
		s.does("a", inTurn(expired(90), answers))
		_, err = s.put("x")
		require.NoError(t, err)
	})
}

// No map takes what was born at 0: with its first write a new client learns a position, and
// an attempt of which the answer is lost has changed nothing.
func TestTheFirstWriteOfANewClient(t *testing.T) {
	play(t, nil, func(t *testing.T, s *scene) {
		s.ids = newSource()
		s.does("a", drops)
		s.names("a")
		_, err := s.put("v")
		requireProblem(t, err, problem.NoPrimary, "nothing was applied")
		s.does("a", answers)
		_, err = s.put("v")
		require.NoError(t, err)
		require.Equal(t, 1, s.ledger.count("v"))
	})
}

func TestACallersOwnKeyStays(t *testing.T) {
	play(t, nil, func(t *testing.T, s *scene) {
		s.does("a", inTurn(loses, answers))
		s.names("a")
		_, err := put(t.Context(), s, kv.ID{Key: "mine"}, "v")
		require.NoError(t, err)
		require.Equal(t, []string{"mine", "mine"}, s.asked("a"))
		s.does("a", drops)
		_, err = put(t.Context(), s, kv.ID{Key: "mine"}, "v")
		e, _ := errors.AsType[*problem.Error](err)
		require.Equal(t, "mine", e.Key)
		require.Equal(t, 1, s.ledger.count("v"))
		s.does("a", refuses)
		_, err = put(t.Context(), s, kv.ID{Key: "mine"}, "v")
		requireProblem(t, err, problem.NoPrimary, "nothing was applied now")

		_, err = s.Txn(t.Context(), &kv.Txn{Then: []kv.Op{{Kind: kv.OpRange, Key: "k"}}})
		requireProblem(t, err, problem.NoPrimary, "waited for 10s: a did not answer")
		asked := s.asked("a")
		require.Empty(t, asked[len(asked)-1], "a transaction that only reads has no id")
	})
}

func TestACallerThatGivesUpSaysNothingOfTheRoute(t *testing.T) {
	play(t, nil, func(t *testing.T, s *scene) {
		s.does("a", hangs)
		s.names("a")
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := put(ctx, s, kv.ID{}, "v")
		requireProblem(t, err, problem.OutcomeUnknown, "us1.")
		_, err = get(ctx, s)
		requireProblem(t, err, problem.Overloaded, "a is the primary and did not answer in time")
		ctx, cancel = context.WithCancel(t.Context())
		cancel()
		_, err = put(ctx, s, kv.ID{}, "v")
		requireProblem(t, err, problem.NoPrimary, "nothing was applied: the request was cancelled")
		require.True(t, s.Open())
		require.Len(t, s.asked("a"), 1, "nothing is sent for a caller that has gone")
		require.Equal(t, 1, s.probes("a"))
	})
}

func TestWhatIsNotValidIsNotSent(t *testing.T) {
	play(t, nil, func(t *testing.T, s *scene) {
		_, err := s.Txn(t.Context(), &kv.Txn{Then: []kv.Op{{Kind: kv.OpPut}}})
		requireProblem(t, err, problem.BadRequest, "the key is empty")
		_, err = s.Range(t.Context(), &kv.RangeRequest{Key: "k", Limit: -1})
		requireProblem(t, err, problem.BadRequest, "limit")
		_, err = s.Watch(t.Context(), &kv.WatchRequest{Key: "b", End: "a"})
		requireProblem(t, err, problem.BadRequest, "ends at")
	})
}

func TestDrain(t *testing.T) {
	play(t, nil, func(t *testing.T, s *scene) {
		done := make(chan error, 1)
		go func() {
			_, err := s.put("v")
			done <- err
		}()
		synctest.Wait()
		s.Drain()
		requireProblem(t, <-done, problem.NoPrimary, "nothing was applied: this process is stopping")
		_, err := s.get()
		requireProblem(t, err, problem.NoPrimary, "this process is stopping")
		s.names("a")
		synctest.Wait()
		_, err = s.put("v")
		require.NoError(t, err, "what need not wait goes on")
	})
}

// chaos does to requests all that can happen to them.
type chaos struct {
	s   *scene
	mu  sync.Mutex // guards rng
	rng *rand.Rand
	// late are copies of requests that arrive after their sender has given them up.
	late sync.WaitGroup
}

func (c *chaos) n(n int) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.rng.IntN(n)
}

// plays is what the node does as the primary of an epoch.
func (c *chaos) plays(name string, epoch protocol.Epoch) act {
	deposed := func() bool {
		now, _ := c.s.known()
		return now.target() != Target{name, name, epoch}
	}
	return func(ctx context.Context, apply func() error) error {
		if deposed() {
			return says(problem.NotPrimary)(ctx, apply)
		}
		switch c.n(20) {
		case 0:
			return loses(ctx, apply)
		case 1:
			return drops(ctx, apply)
		case 2:
			c.late.Go(func() {
				time.Sleep(time.Duration(c.n(3000)) * time.Millisecond)
				if !deposed() {
					_ = apply() // its answer is lost
				}
			})
			return errLost
		case 3:
			return refuses(ctx, apply)
		case 4:
			return hangs(ctx, apply)
		case 5:
			return says(problem.Overloaded)(ctx, apply)
		case 6:
			_ = apply() // the replica was deposed before it knew
			return says(problem.OutcomeUnknown)(ctx, apply)
		}
		return after(time.Duration(c.n(20))*time.Millisecond)(ctx, apply)
	}
}

// Whatever happens to the attempts, what the caller is told is true: a write was applied
// once, or not at all, or asking again with the key makes it once.
func TestWhatTheCallerOfAWriteIsTold(t *testing.T) {
	for seed := range uint64(20) {
		play(t, func(_ *scene, o *Options) { o.Hold = 2 * time.Second }, func(t *testing.T, s *scene) {
			c := &chaos{s: s, rng: rand.New(rand.NewPCG(seed, 1))}
			failovers := s.run(func(ctx context.Context) error {
				for epoch := protocol.Epoch(1); wait(ctx, time.Duration(c.n(2000))*time.Millisecond) == nil; epoch++ {
					name := []string{"a", "b", ""}[c.n(3)]
					if name != "" {
						s.does(name, c.plays(name, epoch))
					}
					s.names(name)
				}
				return nil
			})
			var writers sync.WaitGroup
			for w := range 10 {
				writers.Go(func() {
					for i := range 20 {
						value := strconv.Itoa(w) + "." + strconv.Itoa(i)
						_, err := s.put(value)
						for problem.CodeOf(err) == problem.OutcomeUnknown {
							e, _ := errors.AsType[*problem.Error](err)
							id, bad := kv.ParseKey(e.Key)
							require.NoError(t, bad)
							_, err = put(t.Context(), s, id, value)
						}
						want := 1
						if err != nil {
							require.Contains(t, []problem.Code{problem.NoPrimary, problem.Overloaded}, problem.CodeOf(err))
							want = 0
						}
						require.Equal(t, want, s.ledger.count(value), "%v", err)
						time.Sleep(time.Duration(c.n(100)) * time.Millisecond)
						if i == 10 {
							time.Sleep(11 * time.Minute) // the map forgets the session
						}
					}
				})
			}
			writers.Wait()
			failovers()
			c.late.Wait()
			for value, n := range s.ledger.applied {
				require.Equal(t, 1, n, value)
			}
		})
	}
}

// Requests that were stuck, or refused, together do not come back together.
func TestPausesBeforeAnotherAttempt(t *testing.T) {
	require.Zero(t, (&request{}).pause(1))
	for _, x := range []*request{{stuck: true}, {last: problem.Errorf(problem.Overloaded, "full")}} {
		seen := map[time.Duration]bool{}
		for range 100 {
			d := x.pause(1)
			require.GreaterOrEqual(t, d, overloadPause/2)
			require.Less(t, d, 2*overloadPause)
			seen[d] = true
		}
		require.Greater(t, len(seen), 50)
	}
}
