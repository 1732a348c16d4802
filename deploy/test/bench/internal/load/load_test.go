package load

import (
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/bench/internal/call"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

func serve(t *testing.T, h http.HandlerFunc) Target {
	t.Helper()
	srv := httptest.NewServer(h)
	t.Cleanup(srv.Close)
	address := strings.TrimPrefix(srv.URL, "http://")
	return Target{Path: "direct", Open: func() call.Caller { return call.NewHTTP(call.FixedTarget(address), 10*time.Second) }}
}

// cellTime is long enough to complete a request even on a busy machine.
const cellTime = 500 * time.Millisecond

func options(target Target) Options {
	return Options{
		Targets: []Target{target}, Ops: []string{Write, Read}, Clients: []int{1, 4}, Duration: cellTime,
		WarmUp: 10 * time.Millisecond, ValueSize: 10, Keys: 20,
	}
}

func TestRun_MeasuresEveryCell(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	var values sync.Map
	target := serve(t, func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodPut {
			b, _ := io.ReadAll(r.Body)
			values.Store(r.URL.Path, b)
			w.WriteHeader(http.StatusNoContent)
			return
		}
		v, ok := values.Load(r.URL.Path)
		if !ok {
			http.NotFound(w, r)
			return
		}
		_, _ = w.Write(v.([]byte))
	})
	var cells []Cell
	require.NoError(t, Run(t.Context(), options(target), func(c Cell) { cells = append(cells, c) }))
	require.Len(t, cells, 4)
	for _, c := range cells {
		require.Equal(t, "direct", c.Path)
		require.Zero(t, c.Errors, "all keys exist")
		require.Positive(t, c.PerSec)
		require.LessOrEqual(t, c.P50, c.P99)
		require.LessOrEqual(t, c.P99, c.P999)
		require.LessOrEqual(t, c.P999, c.Max)
	}
	require.Equal(t, "write", cells[0].Op)
	require.Equal(t, 4, cells[1].Clients)
}

// fakeStore is an in-memory caller with 1ms latency.
type fakeStore struct{ keys sync.Map }

func (s *fakeStore) Close() {}

func (s *fakeStore) Call(_ context.Context, req call.Request) call.Response {
	time.Sleep(time.Millisecond)
	if req.Method == http.MethodPut {
		s.keys.Store(req.Key, true)
	}
	if _, ok := s.keys.Load(req.Key); !ok {
		return call.Response{Status: http.StatusNotFound}
	}
	return call.Response{Status: http.StatusOK}
}

func TestRun_InterleavesTargets(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var own, other fakeStore
		opts := options(Target{Path: "direct", Open: func() call.Caller { return &own }})
		opts.Targets = append(opts.Targets, Target{Rival: "other", Open: func() call.Caller { return &other }})
		opts.Ops, opts.Rounds = []string{Read}, 2
		var order []string
		require.NoError(t, Run(t.Context(), opts, func(c Cell) {
			require.Zero(t, c.Errors, "each store has the keys")
			order = append(order, c.Name()+strconv.Itoa(c.Clients))
		}))
		require.Equal(t, "direct1 other1 direct4 other4 other1 direct1 other4 direct4", strings.Join(order, " "))
	})
}

func TestMedians_MergesRounds(t *testing.T) {
	require.Equal(t, []Cell{
		{Path: "a", PerSec: 20, ServerCPU: 5, Max: 9, Errors: 3},
		{Path: "a", Rival: "old", PerSec: 3},
		{Path: "a", Clients: 2, PerSec: 7},
	}, Medians([]Cell{
		{Path: "a", PerSec: 90, ServerCPU: 5, Max: 1, Errors: 1},
		{Path: "a", Rival: "old", PerSec: 2},
		{Path: "a", Clients: 2, PerSec: 7},
		{Path: "a", Rival: "old", PerSec: 4},
		{Path: "a", PerSec: 10, ServerCPU: 6, Max: 9},
		{Path: "a", PerSec: 20, ServerCPU: 1, Max: 2, Errors: 2},
	}))
}

func TestRun_CountsErrorsAndReconnects(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	var n atomic.Int64
	target := serve(t, func(w http.ResponseWriter, _ *http.Request) {
		switch i := n.Add(1); {
		case i <= 20: // initial writes
		case i%10 == 0:
			w.WriteHeader(http.StatusServiceUnavailable)
		case i%10 == 3:
			panic(http.ErrAbortHandler)
		case i%10 == 5:
			w.Header().Set("Connection", "close")
		}
	})
	var cells []Cell
	opts := options(target)
	opts.Duration = 2 * cellTime // long enough for ten requests on a busy machine
	require.NoError(t, Run(t.Context(), opts, func(c Cell) { cells = append(cells, c) }))
	for _, c := range cells {
		require.Positive(t, c.Errors)
		require.Positive(t, c.PerSec)
	}
}

// failingStore is a fakeStore that fails every request after the 20 initial writes.
type failingStore struct {
	fakeStore
	calls atomic.Int64
}

func (s *failingStore) Call(ctx context.Context, req call.Request) call.Response {
	resp := s.fakeStore.Call(ctx, req)
	if s.calls.Add(1) > 20 {
		return call.Response{Status: http.StatusServiceUnavailable, Detail: "server returned status 503: no primary"}
	}
	return resp
}

func TestRun_FailsIfNoRequestSucceeds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var store failingStore
		target := Target{Path: "direct", Open: func() call.Caller { return &store }}
		err := Run(t.Context(), options(target), func(Cell) {})
		require.ErrorContains(t, err, "write direct with 1 clients: no request succeeded: server returned status 503: no primary")
	})
}

func TestRun_FailsIfPrepareFails(t *testing.T) {
	err := Run(t.Context(), options(serve(t, http.NotFound)), func(Cell) {})
	require.ErrorContains(t, err, "prepare key 0: server returned status 404")
}

func TestRun_StopsOnCancel(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	var n atomic.Int64
	opts := options(serve(t, func(http.ResponseWriter, *http.Request) {
		if n.Add(1) == 30 {
			cancel()
		}
	}))
	opts.Duration = time.Hour
	require.ErrorIs(t, Run(ctx, opts, func(Cell) {}), context.Canceled)
}

func TestRun_SendsIdempotencyKeys(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	var plain, keyed atomic.Int64
	target := serve(t, func(w http.ResponseWriter, r *http.Request) {
		if r.Header.Get(wire.HeaderKey) == "" {
			plain.Add(1)
		} else {
			keyed.Add(1)
		}
		w.WriteHeader(http.StatusNoContent)
	})
	o := options(target)
	o.Ops, o.Clients, o.Duration = []string{KeyWrite}, []int{4}, 2*cellTime
	require.NoError(t, Run(t.Context(), o, func(c Cell) { require.Zero(t, c.Errors) }))
	require.EqualValues(t, o.Keys, plain.Load(), "initial writes")
	require.Positive(t, keyed.Load())
}
