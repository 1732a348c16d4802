package reroute

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// otherProcess is another process with a client of its own, which reaches all nodes.
type otherProcess struct {
	*Client
	kv.Service // that passes requests on
	passed     atomic.Int32
	stop       func()
}

// opens has a process pass requests on.
func (f *fixture) opens(name string) *otherProcess {
	p := &otherProcess{Client: New(Options{Route: f.known, Connect: func(address string, forward bool) Node {
		require.False(f.t, forward, "what was passed on is not passed on further")
		return localNode{f.nodes[address]}
	}})}
	p.Service = p.Forwarder()
	p.stop = f.run(p.Run)
	f.mu.Lock()
	defer f.mu.Unlock()
	f.others = append(f.others, name)
	f.passing[name] = p
	return p
}

// Serves implements [LocalReplica].
func (o *otherProcess) Serves(context.Context) error { return o.CheckDirectRoute() }

// Range implements [kv.Service].
func (o *otherProcess) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	o.passed.Add(1)
	return o.Service.Range(ctx, r)
}

// Txn implements [kv.Service].
func (o *otherProcess) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	o.passed.Add(1)
	return o.Service.Txn(ctx, t)
}

// Lease implements [kv.Service].
func (o *otherProcess) Lease(ctx context.Context, r *kv.LeaseRequest) (*kv.LeaseResult, error) {
	o.passed.Add(1)
	return o.Service.Lease(ctx, r)
}

// Watch implements [kv.Service].
func (o *otherProcess) Watch(ctx context.Context, w *kv.WatchRequest) (kv.Watcher, error) {
	o.passed.Add(1)
	return o.Service.Watch(ctx, w)
}

func TestAPrimaryThatServesAndIsNotReached(t *testing.T) {
	play(t, nil, func(t *testing.T, f *fixture) {
		m1, m2 := f.opens("m1"), f.opens("m2")
		defer m1.stop()
		defer m2.stop()
		f.cuts("a", "m1", "m2")
		f.names("a")
		_, err := f.put("v")
		requireProblem(t, err, problem.NoPrimary, "waited for")
		require.Zero(t, m1.passed.Load()+m2.passed.Load(), "they are not reached either")

		f.cuts("a")
		start := time.Now()
		_, err = f.put("v")
		require.NoError(t, err)
		require.Less(t, time.Since(start), 2*probeTimeout)
		for range 10 {
			_, err = f.get()
			require.NoError(t, err)
		}
		used, other, name := m1, m2, "m1"
		if m2.passed.Load() > 0 {
			used, other, name = m2, m1, "m2"
		}
		require.EqualValues(t, 11, used.passed.Load())
		require.Zero(t, other.passed.Load())

		// Another process takes the place of one that is lost.
		f.cuts("a", name)
		start = time.Now()
		_, err = f.put("w")
		require.NoError(t, err)
		require.Less(t, time.Since(start), silence+2*probeTimeout)

		// The direct way is taken again once there is one.
		f.cuts()
		time.Sleep(directProbeInterval)
		passed := m1.passed.Load() + m2.passed.Load()
		_, err = f.put("x")
		require.NoError(t, err)
		require.Equal(t, passed, m1.passed.Load()+m2.passed.Load())
		for _, value := range []string{"v", "w", "x"} {
			require.Equal(t, 1, f.ledger.count(value))
		}
		require.Len(t, f.opened, 2)
	})
}

// A new primary is asked directly first.
func TestADetourEndsWithItsPrimary(t *testing.T) {
	play(t, nil, func(t *testing.T, f *fixture) {
		m := f.opens("m")
		defer m.stop()
		f.cuts("a")
		f.names("a")
		_, err := f.put("v")
		require.NoError(t, err)
		require.EqualValues(t, 1, m.passed.Load())
		f.names("b")
		synctest.Wait()
		node, err := f.put("w")
		require.NoError(t, err)
		require.Equal(t, "b", node)
		require.EqualValues(t, 1, m.passed.Load())
	})
}

// What is lost behind the other process is sent again by the first one.
func TestWhatIsLostOnADetour(t *testing.T) {
	play(t, nil, func(t *testing.T, f *fixture) {
		m := f.opens("m")
		defer m.stop()
		f.cuts("a")
		f.names("a")
		f.does("a", inTurn(loses, refuses, responds))
		_, err := f.put("v")
		require.NoError(t, err)
		require.Equal(t, 1, f.ledger.count("v"))
		f.does("a", inTurn(drops, refuses, responds))
		_, err = f.get()
		require.NoError(t, err)
	})
}

// What another process has passed on is sent to the primary once, or not at all.
func TestOnce(t *testing.T) {
	play(t, nil, func(t *testing.T, f *fixture) {
		m := f.opens("m")
		defer m.stop()
		o := f.Forwarder()
		w := &kv.WatchRequest{End: kv.NoEnd}
		ask := map[string]func() error{
			"write": func() error { _, err := put(t.Context(), o, kv.ID{Key: "mine"}, "v"); return err },
			"read":  func() error { _, err := get(t.Context(), o); return err },
			"watch": func() error { _, err := o.Watch(t.Context(), w); return err },
		}
		for _, fn := range ask {
			requireProblem(t, fn(), problem.NoPrimary, "no direct route to the primary")
		}
		require.Error(t, f.CheckDirectRoute())
		f.cuts("a")
		f.names("a")
		_, err := f.get()
		require.NoError(t, err)
		require.Error(t, f.CheckDirectRoute(), "it is reached by a detour only")
		for _, fn := range ask {
			requireProblem(t, fn(), problem.NoPrimary, "no direct route to the primary")
		}

		f.names("b")
		synctest.Wait()
		require.NoError(t, f.CheckDirectRoute())
		require.NoError(t, ask["write"]())
		require.NoError(t, ask["read"]())
		for _, code := range []problem.Code{problem.NotPrimary, problem.Overloaded, problem.Compacted} {
			f.does("b", says(code))
			requireProblem(t, ask["write"](), code, "so it is")
		}

		// A caller that gives up says nothing of the primary.
		f.does("b", hangs)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err = get(ctx, o)
		require.Error(t, err)
		require.NoError(t, f.CheckDirectRoute())

		f.does("b", refuses)
		probes := f.probes("b")
		requireProblem(t, ask["write"](), problem.NoPrimary, "b did not respond")
		synctest.Wait()
		require.Equal(t, probes+1, f.probes("b"), "it is looked for anew")
		f.does("b", drops)
		requireProblem(t, ask["write"](), problem.OutcomeUnknown, "b did not respond")
		require.Zero(t, f.Buffered())
	})
}
