package routing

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

// otherProcess is a forwarding process with its own client, which can reach every node.
type otherProcess struct {
	*Client
	kv.Service // the client's Forwarder
	forwarded  atomic.Int32
	stop       func()
}

// startForwarder starts a process that forwards requests.
func (f *fixture) startForwarder(name string) *otherProcess {
	p := &otherProcess{Client: New(Options{Route: f.currentRoute, Connect: func(address string, forward bool) Node {
		require.False(f.t, forward, "a request is forwarded at most once")
		return localNode{f.nodes[address]}
	}})}
	p.Service = p.Forwarder()
	p.stop = f.run(p.Run)
	f.mu.Lock()
	defer f.mu.Unlock()
	f.forwarderNames = append(f.forwarderNames, name)
	f.forwarders[name] = p
	return p
}

// CheckServing implements [LocalReplica].
func (o *otherProcess) CheckServing(context.Context) error { return o.CheckDirectRoute() }

// Range implements [kv.Service].
func (o *otherProcess) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	o.forwarded.Add(1)
	return o.Service.Range(ctx, r)
}

// Txn implements [kv.Service].
func (o *otherProcess) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	o.forwarded.Add(1)
	return o.Service.Txn(ctx, t)
}

// Lease implements [kv.Service].
func (o *otherProcess) Lease(ctx context.Context, r *kv.LeaseRequest) (*kv.LeaseResult, error) {
	o.forwarded.Add(1)
	return o.Service.Lease(ctx, r)
}

// Watch implements [kv.Service].
func (o *otherProcess) Watch(ctx context.Context, w *kv.WatchRequest) (kv.Watcher, error) {
	o.forwarded.Add(1)
	return o.Service.Watch(ctx, w)
}

func TestDetour_ReachesPartitionedPrimary(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		m1, m2 := f.startForwarder("m1"), f.startForwarder("m2")
		defer m1.stop()
		defer m2.stop()
		f.partitionFrom("a", "m1", "m2")
		f.setPrimary("a")
		_, err := f.put("v")
		requireProblem(t, err, problem.NoPrimary, "waited for")
		require.Zero(t, m1.forwarded.Load()+m2.forwarded.Load(), "the forwarders are unreachable too")

		f.partitionFrom("a")
		start := time.Now()
		_, err = f.put("v")
		require.NoError(t, err)
		require.Less(t, time.Since(start), 2*probeTimeout)
		for range 10 {
			_, err = f.get()
			require.NoError(t, err)
		}
		used, other, name := m1, m2, "m1"
		if m2.forwarded.Load() > 0 {
			used, other, name = m2, m1, "m2"
		}
		require.EqualValues(t, 11, used.forwarded.Load())
		require.Zero(t, other.forwarded.Load())

		// Another forwarder replaces the unreachable one.
		f.partitionFrom("a", name)
		start = time.Now()
		_, err = f.put("w")
		require.NoError(t, err)
		require.Less(t, time.Since(start), partitionTimeout+2*probeTimeout)

		// The direct route is used again once it recovers.
		f.partitionFrom()
		time.Sleep(directProbeInterval)
		forwarded := m1.forwarded.Load() + m2.forwarded.Load()
		_, err = f.put("x")
		require.NoError(t, err)
		require.Equal(t, forwarded, m1.forwarded.Load()+m2.forwarded.Load())
		for _, value := range []string{"v", "w", "x"} {
			require.Equal(t, 1, f.store.count(value))
		}
		require.Len(t, f.recoveries, 2)
	})
}

// A new primary is tried directly first.
func TestDetour_EndsOnFailover(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		m := f.startForwarder("m")
		defer m.stop()
		f.partitionFrom("a")
		f.setPrimary("a")
		_, err := f.put("v")
		require.NoError(t, err)
		require.EqualValues(t, 1, m.forwarded.Load())
		f.setPrimary("b")
		synctest.Wait()
		node, err := f.put("w")
		require.NoError(t, err)
		require.Equal(t, "b", node)
		require.EqualValues(t, 1, m.forwarded.Load())
	})
}

// The originating process retries requests that are lost beyond the forwarder.
func TestDetour_RetriesLostRequests(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		m := f.startForwarder("m")
		defer m.stop()
		f.partitionFrom("a")
		f.setPrimary("a")
		f.setBehavior("a", sequence(losesResponse, refusesConn, responds))
		_, err := f.put("v")
		require.NoError(t, err)
		require.Equal(t, 1, f.store.count("v"))
		f.setBehavior("a", sequence(dropsRequest, refusesConn, responds))
		_, err = f.get()
		require.NoError(t, err)
	})
}

func TestForwarder_SendsAtMostOnce(t *testing.T) {
	withFixture(t, nil, func(t *testing.T, f *fixture) {
		m := f.startForwarder("m")
		defer m.stop()
		o := f.Forwarder()
		w := &kv.WatchRequest{End: kv.NoEnd}
		send := map[string]func() error{
			"write": func() error { _, err := put(t.Context(), o, kv.ID{Key: "mine"}, "v"); return err },
			"read":  func() error { _, err := get(t.Context(), o); return err },
			"watch": func() error { _, err := o.Watch(t.Context(), w); return err },
		}
		for _, fn := range send {
			requireProblem(t, fn(), problem.NoPrimary, "no direct route to the primary")
		}
		require.Error(t, f.CheckDirectRoute())
		f.partitionFrom("a")
		f.setPrimary("a")
		_, err := f.get()
		require.NoError(t, err)
		require.Error(t, f.CheckDirectRoute(), "the primary is reachable only through a forwarder")
		for _, fn := range send {
			requireProblem(t, fn(), problem.NoPrimary, "no direct route to the primary")
		}

		f.setPrimary("b")
		synctest.Wait()
		require.NoError(t, f.CheckDirectRoute())
		require.NoError(t, send["write"]())
		require.NoError(t, send["read"]())
		for _, code := range []problem.Code{problem.NotPrimary, problem.Overloaded, problem.Compacted} {
			f.setBehavior("b", failsWith(code))
			requireProblem(t, send["write"](), code, "injected error")
		}

		// A caller's timeout does not invalidate the route.
		f.setBehavior("b", hangs)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err = get(ctx, o)
		require.Error(t, err)
		require.NoError(t, f.CheckDirectRoute())

		f.setBehavior("b", refusesConn)
		probes := f.probes("b")
		requireProblem(t, send["write"](), problem.NoPrimary, "b did not respond")
		synctest.Wait()
		require.Equal(t, probes+1, f.probes("b"), "the primary is probed again")
		f.setBehavior("b", dropsRequest)
		requireProblem(t, send["write"](), problem.OutcomeUnknown, "b did not respond")
		require.Zero(t, f.Buffered())
	})
}
