package routing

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

// withLocalReplica makes the named node the client's local replica.
func withLocalReplica(name string) func(f *fixture, o *Options) {
	return func(f *fixture, o *Options) { o.Local, o.LocalAddress = f.nodes[name], name }
}

func TestClient_PrefersLocalReplica(t *testing.T) {
	withFixture(t, withLocalReplica("a"), func(t *testing.T, f *fixture) {
		node, err := f.get()
		require.NoError(t, err)
		require.Equal(t, "a", node, "the local replica serves reads without a known primary")

		// As a standby, the local replica serves only reads.
		f.setPrimary("b")
		synctest.Wait()
		node, err = f.put("v")
		require.NoError(t, err)
		require.Equal(t, "b", node)
		node, err = f.get()
		require.NoError(t, err)
		require.Equal(t, "a", node)
		require.EqualValues(t, 2, f.LatestRevision())

		// Reads that it rejects or does not serve in time fall back to the primary.
		for _, c := range []struct {
			behavior behavior
			took     time.Duration
		}{{failsWith(problem.NotPrimary), 0}, {failsWith(problem.Overloaded), 0}, {hangs, localTimeout}} {
			f.setBehavior("a", c.behavior)
			start := time.Now()
			node, err = f.get()
			require.NoError(t, err)
			require.Equal(t, "b", node)
			require.Equal(t, c.took, time.Since(start))
		}

		// As the primary, it is called without a connection.
		f.setBehavior("a", responds)
		f.partitionFrom("a")
		f.setPrimary("a")
		synctest.Wait()
		for _, fn := range []func() (string, error){f.get, func() (string, error) { return f.put("w") }} {
			node, err = fn()
			require.NoError(t, err)
			require.Equal(t, "a", node)
		}
		before := len(f.requests("a"))
		f.setBehavior("a", sequence(failsWith(problem.NotPrimary), responds))
		_, err = f.get()
		require.NoError(t, err)
		require.Len(t, f.requests("a"), before+2, "each attempt calls the replica once")

		// The local replica enforces the timeout itself, and the client does not cut it short.
		f.setBehavior("a", func(context.Context, func() error) error {
			time.Sleep(DefaultRequestTimeout + time.Second)
			return problem.Errorf(problem.OutcomeUnknown, "injected error")
		})
		start := time.Now()
		_, err = f.put("x")
		requireProblem(t, err, problem.OutcomeUnknown, "injected error")
		require.Equal(t, DefaultRequestTimeout+time.Second, time.Since(start))
	})
}

// Later pages come from the replica that served the first. The local replica may be lagging and would delay every page.
func TestRange_PagesStayOnPrimaryAfterFallback(t *testing.T) {
	withFixture(t, withLocalReplica("a"), func(t *testing.T, f *fixture) {
		f.setPrimary("b")
		f.setBehavior("a", hangs)
		start := time.Now()
		f.readPages(f, 20)
		require.Equal(t, localTimeout, time.Since(start))
		f.setBehavior("a", responds)
		before := len(f.requests("b"))
		f.readPages(f, 20)
		require.Len(t, f.requests("b"), before)
	})
}

// A watch starts on the local replica and resumes on the primary if that fails.
func TestWatch_FallsBackFromLocalReplica(t *testing.T) {
	withFixture(t, withLocalReplica("a"), func(t *testing.T, s *fixture) {
		all := sampleChanges(rand.New(rand.NewPCG(1, 1)))
		var order []string
		for _, name := range []string{"a", "b"} {
			s.nodes[name].watch = func(_ context.Context, r *kv.WatchRequest) (kv.Watcher, error) {
				order = append(order, name)
				f := &feed{all: all, at: r.After}
				if name == "a" && r.After < all[2].Revision {
					return &oneEventWatcher{feed: f}, nil
				}
				return f, nil
			}
		}
		w, err := s.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: 1})
		require.NoError(t, err, "without a primary")
		defer w.Close()
		s.setPrimary("b")
		for i := range all {
			e, err := w.Next(t.Context(), time.Second)
			require.NoError(t, err)
			require.Equal(t, all[i], e)
		}
		require.Equal(t, []string{"a", "b"}, order)
		w.Close()
		s.nodes["a"].watch = func(context.Context, *kv.WatchRequest) (kv.Watcher, error) {
			return nil, problem.Errorf(problem.Compacted, "injected error")
		}
		w, err = s.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: 1})
		require.NoError(t, err, "the primary still has the changes")
		w.Close()
		s.nodes["b"].watch = s.nodes["a"].watch
		_, err = s.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: 1})
		requireProblem(t, err, problem.Compacted, "injected error")
	})
}

// An asynchronous standby may be hours behind. Waiting for it would use up the request timeout and leave no time for
// the primary.
func TestWatch_SkipsLaggingLocalReplica(t *testing.T) {
	withFixture(t, withLocalReplica("a"), func(t *testing.T, f *fixture) {
		f.nodes["a"].watch = func(ctx context.Context, _ *kv.WatchRequest) (kv.Watcher, error) {
			<-ctx.Done()
			return nil, problem.RetryLater(problem.Overloaded, "it is behind")
		}
		f.nodes["b"].watch = func(context.Context, *kv.WatchRequest) (kv.Watcher, error) { return &feed{}, nil }
		f.setPrimary("b")
		start := time.Now()
		w, err := f.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: 1})
		require.NoError(t, err)
		w.Close()
		require.Equal(t, localTimeout, time.Since(start))
	})
}

// The local replica may compact changes that a slow watch has not read yet, while the primary still retains them.
func TestWatch_ResumesOnPrimaryAfterLocalCompaction(t *testing.T) {
	withFixture(t, withLocalReplica("a"), func(t *testing.T, f *fixture) {
		all := sampleChanges(rand.New(rand.NewPCG(1, 1)))
		f.nodes["a"].watch = func(context.Context, *kv.WatchRequest) (kv.Watcher, error) { return compactedWatcher{}, nil }
		f.nodes["b"].watch = func(_ context.Context, r *kv.WatchRequest) (kv.Watcher, error) {
			return &feed{all: all[:1], at: r.After}, nil
		}
		f.setPrimary("b")
		w, err := f.Watch(t.Context(), &kv.WatchRequest{End: kv.NoEnd, After: 1})
		require.NoError(t, err)
		defer w.Close()
		e, err := w.Next(t.Context(), time.Second)
		require.NoError(t, err)
		require.Equal(t, all[0], e)

		f.setPrimary("a")
		_, err = w.Next(t.Context(), time.Minute)
		requireProblem(t, err, problem.Compacted, "injected error")
	})
}

// compactedWatcher is a source whose next event has been compacted.
type compactedWatcher struct{ brokenWatcher }

// Next implements [kv.Watcher].
func (compactedWatcher) Next(context.Context, time.Duration) (kv.Event, error) {
	return kv.Event{}, problem.Errorf(problem.Compacted, "injected error")
}

// oneEventWatcher is a feed that fails after one event.
type oneEventWatcher struct {
	*feed
	delivered bool
}

// Next implements [kv.Watcher].
func (w *oneEventWatcher) Next(ctx context.Context, progressInterval time.Duration) (kv.Event, error) {
	if w.delivered {
		return kv.Event{}, problem.Errorf(problem.NoPrimary, "it is stopping")
	}
	w.delivered = true
	return w.feed.Next(ctx, progressInterval)
}

// withRPCFixture is like withFixture, but uses real RPC connections to nodes a and b. Reads return the given number of
// entries.
func withRPCFixture(t *testing.T, entries int, fn func(t *testing.T, f *fixture, net *memnet.Net)) {
	t.Helper()
	var stop []func()
	var net *memnet.Net
	withFixture(t, func(f *fixture, o *Options) {
		net = memnet.New(1)
		o.Connect, o.Dial = nil, net.Host("client").Dial
		for _, name := range []string{"a", "b"} {
			stop = append(stop, serve(f.t, net, name, &pagingNode{f.nodes[name], entries}))
		}
	}, func(t *testing.T, f *fixture) {
		defer net.Close()
		defer func() {
			f.setPrimary("")
			for _, fn := range stop {
				fn()
			}
		}()
		fn(t, f, net)
	})
}

// serve runs an RPC server on host until end is called.
func serve(t *testing.T, net *memnet.Net, host string, n *pagingNode) (stop func()) {
	ln, err := net.Host(host).Listen(t.Context(), host+":80")
	require.NoError(t, err)
	calls := rpc.NewServer(rpc.Services{
		Local: n, CheckServing: func(ctx context.Context, _ protocol.MapID, _ bool) error { return n.CheckServing(ctx) },
	}, nil, zerolog.Nop())
	srv := &http.Server{Handler: calls, ReadHeaderTimeout: time.Second}
	var wg sync.WaitGroup
	wg.Go(func() { _ = srv.Serve(ln) })
	return func() {
		calls.Close()
		_ = srv.Close()
		wg.Wait()
	}
}

// setRPCPrimary is like setPrimary, but uses the node's RPC address.
func (f *fixture) setRPCPrimary(name string) {
	f.change(func() { f.target = Target{Name: name, Address: name + ":80", Epoch: f.target.Epoch + 1} })
}

// pagingNode is a node that serves reads with many entries, in pages.
type pagingNode struct {
	*node
	entries int
}

// Range implements [kv.Service].
func (p *pagingNode) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	res, err := p.node.Range(ctx, r)
	if err != nil {
		return nil, err
	}
	for i := range p.entries {
		if key := fmt.Sprintf("%05d", i); key >= r.Key {
			res.More = len(res.Entries) == 50
			if res.More {
				break
			}
			res.Entries = append(res.Entries, &kv.Entry{Key: key, Value: string(make([]byte, 1000)), Version: 1})
		}
	}
	return res, nil
}

// A long response is read completely, even though the request timeout expires and the primary changes in the meantime.
func TestRange_CompletesAcrossTimeoutAndFailover(t *testing.T) {
	const entries = 3000
	withRPCFixture(t, entries, func(t *testing.T, f *fixture, _ *memnet.Net) {
		f.setRPCPrimary("a")
		long, err := f.Range(t.Context(), &kv.RangeRequest{End: kv.NoEnd})
		require.NoError(t, err)
		defer long.Close()
		time.Sleep(f.RequestTimeout() + time.Second)
		f.setRPCPrimary("b")
		synctest.Wait()
		start := time.Now()
		node, err := f.put("v")
		require.NoError(t, err)
		require.Equal(t, "b", node)
		require.Less(t, time.Since(start), 10*ms)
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

func TestTxn_AppliesOnceAfterConnectionReset(t *testing.T) {
	withRPCFixture(t, 0, func(t *testing.T, f *fixture, net *memnet.Net) {
		f.setBehavior("a", sequence(func(ctx context.Context, apply func() error) error {
			err := apply()
			net.Reset("client", "a")
			<-ctx.Done()
			return err
		}, responds))
		f.setRPCPrimary("a")
		_, err := f.put("v")
		require.NoError(t, err)
		ids := f.requests("a")
		require.Len(t, ids, 2)
		require.Equal(t, ids[0], ids[1])
		require.Equal(t, 1, f.store.count("v"))
	})
}

// A primary that lost power is abandoned as soon as the route names another.
func TestTxn_LeavesPoweredOffPrimaryOnFailover(t *testing.T) {
	withRPCFixture(t, 0, func(t *testing.T, f *fixture, net *memnet.Net) {
		f.setBehavior("a", hangs)
		f.setRPCPrimary("a")
		time.AfterFunc(time.Second, func() { net.PowerOff("a") })
		time.AfterFunc(2*time.Second, func() { f.setRPCPrimary("b") })
		start := time.Now()
		node, err := f.put("v")
		require.NoError(t, err)
		require.Equal(t, "b", node)
		require.InDelta(t, 2*time.Second, time.Since(start), float64(10*ms))
	})
}
