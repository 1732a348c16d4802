package reroute

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net/http"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/rpc"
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

// playRPC is play with real connections to the nodes a and b. Their reads have so many
// entries.
func playRPC(t *testing.T, entries int, fn func(t *testing.T, s *scene, net *memnet.Net)) {
	t.Helper()
	var end []func()
	var net *memnet.Net
	play(t, func(s *scene, o *Options) {
		net = memnet.New(1)
		o.Connect, o.Dial = nil, net.Host("client").Dial
		for _, name := range []string{"a", "b"} {
			end = append(end, serve(s.t, net, name, &paging{s.nodes[name], entries}))
		}
	}, func(t *testing.T, s *scene) {
		defer net.Close()
		defer func() {
			s.names("")
			for _, fn := range end {
				fn()
			}
		}()
		fn(t, s, net)
	})
}

// serve has a host answer calls until the end.
func serve(t *testing.T, net *memnet.Net, host string, n *paging) (end func()) {
	ln, err := net.Host(host).Listen(t.Context(), host+":80")
	require.NoError(t, err)
	calls := rpc.NewServer(rpc.Services{Local: n, Serves: func(ctx context.Context, _ protocol.MapID, _ bool) error { return n.Serves(ctx) }}, nil, zerolog.Nop())
	srv := &http.Server{Handler: calls, ReadHeaderTimeout: time.Second}
	var wait sync.WaitGroup
	wait.Go(func() { _ = srv.Serve(ln) })
	return func() {
		calls.Close()
		_ = srv.Close()
		wait.Wait()
	}
}

// moves makes a node the primary of the next epoch, at its real address.
func (s *scene) moves(name string) {
	s.change(func() { s.target = Target{Name: name, Address: name + ":80", Epoch: s.target.Epoch + 1} })
}

// paging is a node that answers reads with many entries.
type paging struct {
	*node
	entries int
}

// Range implements [kv.Service].
func (p *paging) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	res, err := p.node.Range(ctx, r)
	if err != nil {
		return nil, err
	}
	for i := range p.entries {
		if key := fmt.Sprintf("%05d", i); key >= r.Key {
			if res.More = len(res.Entries) == 50; res.More {
				break
			}
			res.Entries = append(res.Entries, &kv.Entry{Key: key, Value: string(make([]byte, 1000)), Version: 1})
		}
	}
	return res, nil
}

// A long answer is whole, although the hold ends and the primary is replaced while it is read.
func TestALongAnswerIsNotCut(t *testing.T) {
	const entries = 3000
	playRPC(t, entries, func(t *testing.T, s *scene, _ *memnet.Net) {
		s.moves("a")
		long, err := s.Range(t.Context(), &kv.RangeRequest{End: kv.NoEnd})
		require.NoError(t, err)
		defer long.Close()
		time.Sleep(s.Hold() + time.Second)
		s.moves("b")
		synctest.Wait()
		began := time.Now()
		node, err := s.put("v")
		require.NoError(t, err)
		require.Equal(t, "b", node)
		require.Less(t, time.Since(began), 10*ms)
		require.Equal(t, "a", long.Node)
		got := 0
		for {
			page, err := long.Next(t.Context())
			require.NoError(t, err)
			if len(page) == 0 {
				break
			}
			got += len(page)
		}
		require.Equal(t, entries, got)
	})
}

// A write whose connection breaks is sent again on another one, and carried out once.
func TestAWriteWhoseConnectionBreaks(t *testing.T) {
	playRPC(t, 0, func(t *testing.T, s *scene, net *memnet.Net) {
		s.does("a", inTurn(func(ctx context.Context, apply func() error) error {
			err := apply()
			net.Reset("client", "a")
			<-ctx.Done()
			return err
		}, answers))
		s.moves("a")
		_, err := s.put("v")
		require.NoError(t, err)
		ids := s.asked("a")
		require.Len(t, ids, 2)
		require.Equal(t, ids[0], ids[1])
		require.Equal(t, 1, s.ledger.count("v"))
	})
}

// A primary that loses its power is given up as soon as another one is named.
func TestAPrimaryThatLosesItsPower(t *testing.T) {
	playRPC(t, 0, func(t *testing.T, s *scene, net *memnet.Net) {
		s.does("a", hangs)
		s.moves("a")
		time.AfterFunc(time.Second, func() { net.PowerOff("a") })
		time.AfterFunc(2*time.Second, func() { s.moves("b") })
		began := time.Now()
		node, err := s.put("v")
		require.NoError(t, err)
		require.Equal(t, "b", node)
		require.InDelta(t, 2*time.Second, time.Since(began), float64(10*ms))
	})
}
