package routing

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// mapsFixture holds one fixture per map, all in the same synctest bubble.
type mapsFixture struct {
	*Maps
	t *testing.T

	mu       sync.Mutex // guards the fields below
	fixtures map[protocol.MapID]*fixture
	created  int // number of clients
}

// withMaps runs fn with clients for maps 0 and 7, neither of which has a primary.
func withMaps(t *testing.T, fn func(t *testing.T, m *mapsFixture)) {
	synctest.Test(t, func(t *testing.T) {
		m := &mapsFixture{t: t, fixtures: map[protocol.MapID]*fixture{0: newFixture(t), 7: newFixture(t)}}
		m.Maps = NewMaps(func(id protocol.MapID) (*Client, error) {
			m.mu.Lock()
			defer m.mu.Unlock()
			s := m.fixtures[id]
			if s == nil {
				return nil, problem.Errorf(problem.NoSuchMap, "there is no map %d", id)
			}
			m.created++
			return New(Options{Route: s.currentRoute, Connect: s.connect, Map: id}), nil
		})
		defer m.fixtures[0].run(m.Run)()
		fn(t, m)
	})
}

func (m *mapsFixture) deleteMap(id protocol.MapID) {
	m.mu.Lock()
	delete(m.fixtures, id)
	m.mu.Unlock()
	m.Retain(func(other protocol.MapID) bool { return other != id })
}

func (m *mapsFixture) put(id protocol.MapID, value string) error {
	_, err := m.Service().Txn(m.t.Context(), &kv.Txn{Map: id, Then: []kv.Op{{Kind: kv.OpPut, Key: "k", Value: value}}})
	return err
}

func TestMaps_RouteByMapID(t *testing.T) {
	withMaps(t, func(t *testing.T, m *mapsFixture) {
		m.fixtures[0].setPrimary("a")
		m.fixtures[7].setPrimary("b")
		var all sync.WaitGroup
		for range 10 {
			all.Go(func() { require.NoError(t, m.put(7, "x")) })
		}
		all.Wait()
		require.NoError(t, m.put(0, "y"))
		require.Equal(t, 10, m.fixtures[7].store.count("x"))
		require.Zero(t, m.fixtures[0].store.count("x"))
		require.Equal(t, 1, m.fixtures[0].store.count("y"))
		require.Equal(t, 2, m.created, "one client for each map")

		for name, read := range map[string]func(*kv.RangeRequest) (*kv.RangeResult, error){
			"b": func(r *kv.RangeRequest) (*kv.RangeResult, error) { return m.Forwarder().Range(t.Context(), r) },
			"c": func(r *kv.RangeRequest) (*kv.RangeResult, error) { return m.Range(t.Context(), "c", r) },
		} {
			res, err := read(&kv.RangeRequest{Map: 7, Key: "k"})
			require.NoError(t, err)
			require.Equal(t, name, res.Node)
			_, err = read(&kv.RangeRequest{Map: 8, Key: "k"})
			requireProblem(t, err, problem.NoSuchMap, "there is no map 8")
		}
	})
}

func TestMaps_ReleaseClientOfDeletedMap(t *testing.T) {
	withMaps(t, func(t *testing.T, m *mapsFixture) {
		m.fixtures[0].setPrimary("a")
		require.NoError(t, m.put(0, "x"))
		errC := make(chan error)
		go func() { errC <- m.put(7, "x") }()
		synctest.Wait()
		start := time.Now()
		m.deleteMap(7)
		requireProblem(t, <-errC, problem.NoSuchMap, "nothing was applied: the map was dropped")
		require.Zero(t, time.Since(start))
		requireProblem(t, m.put(7, "x"), problem.NoSuchMap, "there is no map 7")
		require.NoError(t, m.put(0, "x"))
	})
}

func TestMaps_DrainFailsAllBufferedRequests(t *testing.T) {
	withMaps(t, func(t *testing.T, m *mapsFixture) {
		m.SetRequestTimeout(time.Minute)
		errC := make(chan error)
		for id := range m.fixtures {
			go func() { errC <- m.put(id, "x") }()
		}
		time.Sleep(DefaultRequestTimeout + time.Second) // the timeout also applies to clients created later
		start := time.Now()
		m.Drain()
		for range m.fixtures {
			requireProblem(t, <-errC, problem.NoPrimary, "this process is stopping")
		}
		require.Zero(t, time.Since(start))
		requireProblem(t, m.put(9, "x"), problem.NoPrimary, "this process is stopping")
	})
}

func TestMaps_ShareProbeRate(t *testing.T) {
	const count = 400
	withMaps(t, func(t *testing.T, m *mapsFixture) {
		s := m.fixtures[7]
		s.setProbeResult("a", func(context.Context) error { return problem.Errorf(problem.NotPrimary, "not yet") })
		s.setPrimary("a")
		for id := range protocol.MapID(count) {
			m.fixtures[100+id] = s
			_, err := m.Client(100 + id)
			require.NoError(t, err)
		}
		time.Sleep(time.Second)
		before := s.probes("a")
		time.Sleep(2 * time.Second)
		require.InDelta(t, 4000, s.probes("a")-before, 2*count, "2,000 a second")

		s.setProbeResult("a", probeServing)
		s.change(func() {})
		synctest.Wait()
		for id, c := range m.All() {
			require.True(t, c.HasRoute(), "a route update ends the backoff of map %d", id)
		}
	})
}
