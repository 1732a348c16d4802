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

// other is another process with a client of its own, which reaches all nodes.
type other struct {
	*Client
	kv.Service // that passes requests on
	passed     atomic.Int32
	stop       func()
}

// opens has a process pass requests on.
func (s *scene) opens(name string) *other {
	d := &other{Client: New(Options{View: s.known, Connect: func(address string, forward bool) Node {
		require.False(s.t, forward, "what was passed on is not passed on further")
		return own{s.nodes[address]}
	}})}
	d.Service = d.Once()
	d.stop = s.run(d.Run)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.others = append(s.others, name)
	s.passing[name] = d
	return d
}

// Serves implements [Own].
func (d *other) Serves(context.Context) error { return d.Reached() }

// Range implements [kv.Service].
func (d *other) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	d.passed.Add(1)
	return d.Service.Range(ctx, r)
}

// Txn implements [kv.Service].
func (d *other) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	d.passed.Add(1)
	return d.Service.Txn(ctx, t)
}

// Lease implements [kv.Service].
func (d *other) Lease(ctx context.Context, r *kv.LeaseRequest) (*kv.LeaseResult, error) {
	d.passed.Add(1)
	return d.Service.Lease(ctx, r)
}

// Watch implements [kv.Service].
func (d *other) Watch(ctx context.Context, w *kv.WatchRequest) (kv.Watcher, error) {
	d.passed.Add(1)
	return d.Service.Watch(ctx, w)
}

func TestAPrimaryThatServesAndIsNotReached(t *testing.T) {
	play(t, nil, func(t *testing.T, s *scene) {
		m1, m2 := s.opens("m1"), s.opens("m2")
		defer m1.stop()
		defer m2.stop()
		s.cuts("a", "m1", "m2")
		s.names("a")
		_, err := s.put("v")
		requireProblem(t, err, problem.NoPrimary, "waited for")
		require.Zero(t, m1.passed.Load()+m2.passed.Load(), "they are not reached either")

		s.cuts("a")
		began := time.Now()
		_, err = s.put("v")
		require.NoError(t, err)
		require.Less(t, time.Since(began), 2*probeTimeout)
		for range 10 {
			_, err = s.get()
			require.NoError(t, err)
		}
		used, other, name := m1, m2, "m1"
		if m2.passed.Load() > 0 {
			used, other, name = m2, m1, "m2"
		}
		require.EqualValues(t, 11, used.passed.Load())
		require.Zero(t, other.passed.Load())

		// Another process takes the place of one that is lost.
		s.cuts("a", name)
		began = time.Now()
		_, err = s.put("w")
		require.NoError(t, err)
		require.Less(t, time.Since(began), silence+2*probeTimeout)

		// The direct way is taken again once there is one.
		s.cuts()
		time.Sleep(directEvery)
		passed := m1.passed.Load() + m2.passed.Load()
		_, err = s.put("x")
		require.NoError(t, err)
		require.Equal(t, passed, m1.passed.Load()+m2.passed.Load())
		for _, value := range []string{"v", "w", "x"} {
			require.Equal(t, 1, s.ledger.count(value))
		}
		require.Len(t, s.opened, 2)
	})
}

// A new primary is asked directly first.
func TestADetourEndsWithItsPrimary(t *testing.T) {
	play(t, nil, func(t *testing.T, s *scene) {
		m := s.opens("m")
		defer m.stop()
		s.cuts("a")
		s.names("a")
		_, err := s.put("v")
		require.NoError(t, err)
		require.EqualValues(t, 1, m.passed.Load())
		s.names("b")
		synctest.Wait()
		node, err := s.put("w")
		require.NoError(t, err)
		require.Equal(t, "b", node)
		require.EqualValues(t, 1, m.passed.Load())
	})
}

// What is lost behind the other process is sent again by the first one.
func TestWhatIsLostOnADetour(t *testing.T) {
	play(t, nil, func(t *testing.T, s *scene) {
		m := s.opens("m")
		defer m.stop()
		s.cuts("a")
		s.names("a")
		s.does("a", inTurn(loses, refuses, answers))
		_, err := s.put("v")
		require.NoError(t, err)
		require.Equal(t, 1, s.ledger.count("v"))
		s.does("a", inTurn(drops, refuses, answers))
		_, err = s.get()
		require.NoError(t, err)
	})
}

// What another process has passed on is sent to the primary once, or not at all.
func TestOnce(t *testing.T) {
	play(t, nil, func(t *testing.T, s *scene) {
		m := s.opens("m")
		defer m.stop()
		o := s.Once()
		w := &kv.WatchRequest{End: kv.NoEnd}
		ask := map[string]func() error{
			"write": func() error { _, err := put(t.Context(), o, kv.ID{Key: "mine"}, "v"); return err },
			"read":  func() error { _, err := get(t.Context(), o); return err },
			"watch": func() error { _, err := o.Watch(t.Context(), w); return err },
		}
		for _, fn := range ask {
			requireProblem(t, fn(), problem.NoPrimary, "no primary is reached from here")
		}
		require.Error(t, s.Reached())
		s.cuts("a")
		s.names("a")
		_, err := s.get()
		require.NoError(t, err)
		require.Error(t, s.Reached(), "it is reached by a detour only")
		for _, fn := range ask {
			requireProblem(t, fn(), problem.NoPrimary, "no primary is reached from here")
		}

		s.names("b")
		synctest.Wait()
		require.NoError(t, s.Reached())
		require.NoError(t, ask["write"]())
		require.NoError(t, ask["read"]())
		for _, code := range []problem.Code{problem.NotPrimary, problem.Overloaded, problem.Compacted} {
			s.does("b", says(code))
			requireProblem(t, ask["write"](), code, "so it is")
		}

		// A caller that gives up says nothing of the primary.
		s.does("b", hangs)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err = get(ctx, o)
		require.Error(t, err)
		require.NoError(t, s.Reached())

		s.does("b", refuses)
		probes := s.probes("b")
		requireProblem(t, ask["write"](), problem.NoPrimary, "b did not answer")
		synctest.Wait()
		require.Equal(t, probes+1, s.probes("b"), "it is looked for anew")
		s.does("b", drops)
		requireProblem(t, ask["write"](), problem.OutcomeUnknown, "b did not answer")
		require.Zero(t, s.Held())
	})
}
