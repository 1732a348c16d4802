package reroute

import (
	"context"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// atNode has the client be at a node.
func atNode(name string) func(s *scene, o *Options) {
	return func(s *scene, o *Options) { o.Own, o.OwnAddress = s.nodes[name], name }
}

func TestTheOwnReplica(t *testing.T) {
	play(t, atNode("a"), func(t *testing.T, s *scene) {
		node, err := s.get()
		require.NoError(t, err)
		require.Equal(t, "a", node, "a replica may answer although no primary is known")

		// It is a standby.
		s.names("b")
		synctest.Wait()
		node, err = s.put("v")
		require.NoError(t, err)
		require.Equal(t, "b", node)
		node, err = s.get()
		require.NoError(t, err)
		require.Equal(t, "a", node)
		require.EqualValues(t, 2, s.Newest())

		// What it does not answer, or not in time, the primary does.
		for _, c := range []struct {
			act  act
			took time.Duration
		}{{says(problem.NotPrimary), 0}, {says(problem.Overloaded), 0}, {hangs, nearWait}} {
			s.does("a", c.act)
			began := time.Now()
			node, err = s.get()
			require.NoError(t, err)
			require.Equal(t, "b", node)
			require.Equal(t, c.took, time.Since(began))
		}

		// It becomes the primary. No connection is made to it.
		s.does("a", answers)
		s.cuts("a")
		s.names("a")
		synctest.Wait()
		for _, fn := range []func() (string, error){s.get, func() (string, error) { return s.put("w") }} {
			node, err = fn()
			require.NoError(t, err)
			require.Equal(t, "a", node)
		}
		before := len(s.asked("a"))
		s.does("a", inTurn(says(problem.NotPrimary), answers))
		_, err = s.get()
		require.NoError(t, err)
		require.Len(t, s.asked("a"), before+2, "it is asked once at a time")

		// The replica bounds the wait itself, but not what comes after it.
		s.does("a", func(context.Context, func() error) error {
			time.Sleep(DefaultHold + time.Second)
			return problem.Errorf(problem.OutcomeUnknown, "so it is")
		})
		began := time.Now()
		_, err = s.put("x")
		requireProblem(t, err, problem.OutcomeUnknown, "so it is")
		require.Equal(t, DefaultHold+time.Second, time.Since(began))
	})
}

// Pages come from the replica that has begun the answer. The own one may be behind, and would wait with each.
func TestAnswerInPagesThatTheOwnReplicaDidNotBegin(t *testing.T) {
	play(t, atNode("a"), func(t *testing.T, s *scene) {
		s.names("b")
		s.does("a", hangs)
		began := time.Now()
		s.pages(s, 20)
		require.Equal(t, nearWait, time.Since(began))
		s.does("a", answers)
		before := len(s.asked("b"))
		s.pages(s, 20)
		require.Len(t, s.asked("b"), before)
	})
}

// A watch begins at the own replica, and goes on at the primary where that fails.
func TestAWatchAtTheOwnReplica(t *testing.T) {
	play(t, atNode("a"), func(t *testing.T, s *scene) {
		all := sampleChanges(rand.New(rand.NewPCG(1, 1)))
		var order []string
		for _, name := range []string{"a", "b"} {
			s.nodes[name].watch = func(_ context.Context, r *kv.WatchRequest) (kv.Watcher, error) {
				order = append(order, name)
				f := &feed{all: all, at: r.After}
				if name == "a" && r.After < all[2].Revision {
					return &short{feed: f}, nil
				}
				return f, nil
			}
		}
		w, err := s.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: 1})
		require.NoError(t, err, "without a primary")
		defer w.Close()
		s.names("b")
		for i := range all {
			e, err := w.Next(t.Context(), time.Second)
			require.NoError(t, err)
			require.Equal(t, all[i], e)
		}
		require.Equal(t, []string{"a", "b"}, order)
		w.Close()
		s.nodes["a"].watch = func(context.Context, *kv.WatchRequest) (kv.Watcher, error) {
			return nil, problem.Errorf(problem.Compacted, "so it is")
		}
		w, err = s.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: 1})
		require.NoError(t, err, "the primary still has the changes")
		w.Close()
		s.nodes["b"].watch = s.nodes["a"].watch
		_, err = s.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: 1})
		requireProblem(t, err, problem.Compacted, "so it is")
	})
}

// A follower may be hours behind. It would use up the hold, and leave no time to ask the primary.
func TestAWatchThatTheOwnReplicaHasNotReached(t *testing.T) {
	play(t, atNode("a"), func(t *testing.T, s *scene) {
		s.nodes["a"].watch = func(ctx context.Context, _ *kv.WatchRequest) (kv.Watcher, error) {
			<-ctx.Done()
			return nil, problem.RetryLater(problem.Overloaded, "it is behind")
		}
		s.nodes["b"].watch = func(context.Context, *kv.WatchRequest) (kv.Watcher, error) { return &feed{}, nil }
		s.names("b")
		began := time.Now()
		w, err := s.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: 1})
		require.NoError(t, err)
		w.Close()
		require.Equal(t, nearWait, time.Since(began))
	})
}

// The own replica may drop changes that a slow watch has not read yet. The primary may still
// have them.
func TestAWatchThatIsTooSlowForTheOwnReplica(t *testing.T) {
	play(t, atNode("a"), func(t *testing.T, s *scene) {
		all := sampleChanges(rand.New(rand.NewPCG(1, 1)))
		s.nodes["a"].watch = func(context.Context, *kv.WatchRequest) (kv.Watcher, error) { return compacted{}, nil }
		s.nodes["b"].watch = func(_ context.Context, r *kv.WatchRequest) (kv.Watcher, error) {
			return &feed{all: all[:1], at: r.After}, nil
		}
		s.names("b")
		w, err := s.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: 1})
		require.NoError(t, err)
		defer w.Close()
		e, err := w.Next(t.Context(), time.Second)
		require.NoError(t, err)
		require.Equal(t, all[0], e)

		s.names("a")
		_, err = w.Next(t.Context(), time.Minute)
		requireProblem(t, err, problem.Compacted, "so it is")
	})
}

// compacted is a source that has dropped what comes next.
type compacted struct{ broken }

// Next implements [kv.Watcher].
func (compacted) Next(context.Context, time.Duration) (kv.Event, error) {
	return kv.Event{}, problem.Errorf(problem.Compacted, "so it is")
}

// short is a feed that ends after one event.
type short struct {
	*feed
	ended bool
}

// Next implements [kv.Watcher].
func (s *short) Next(ctx context.Context, quiet time.Duration) (kv.Event, error) {
	if s.ended {
		return kv.Event{}, problem.Errorf(problem.NoPrimary, "it is stopping")
	}
	s.ended = true
	return s.feed.Next(ctx, quiet)
}
