package load

import (
	"context"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/wire"
)

func rateOptions(target Target) Options {
	return Options{Targets: []Target{target}, Duration: 300 * time.Millisecond, WarmUp: 100 * time.Millisecond, ValueSize: 10, Keys: 20}
}

func TestRunRates_MaintainsRates(t *testing.T) {
	var reads atomic.Int64
	target := serve(t, func(w http.ResponseWriter, r *http.Request) {
		name := "app1"
		if r.Method == http.MethodGet && reads.Add(1)%2 == 0 {
			name = "app2"
		}
		w.Header().Set(wire.HeaderNode, name)
	})
	results, err := RunRates(t.Context(), rateOptions(target), []Rate{{Write, 100}, {Read, 400}})
	require.NoError(t, err)
	require.Len(t, results, 2)
	write, read := results[0], results[1]
	require.Equal(t, []any{Write, 30, 0}, []any{write.Op, write.Requests, write.Failed})
	require.Equal(t, map[string]int{"app1": 30}, write.Nodes)
	require.Equal(t, []any{Read, 120, 0}, []any{read.Op, read.Requests, read.Failed})
	require.EqualValues(t, 160, reads.Load(), "with the warm-up")
	require.InDelta(t, 60, read.Nodes["app2"], 10)
	require.LessOrEqual(t, read.P50, read.Max)
}

// A stall counts toward the latency of every request scheduled during it, avoiding coordinated omission.
func TestRunRates_MeasuresFromScheduledTime(t *testing.T) {
	stall := sync.OnceFunc(func() { time.Sleep(200 * time.Millisecond) }) // blocks concurrent callers too
	target := serve(t, func(w http.ResponseWriter, r *http.Request) {
		if r.Method == http.MethodGet {
			stall()
		}
	})
	o := rateOptions(target)
	o.WarmUp = 0
	results, err := RunRates(t.Context(), o, []Rate{{Read, 1000}})
	require.NoError(t, err)
	require.Equal(t, 300, results[0].Requests, "no request was skipped")
	require.Greater(t, results[0].P50, 10_000.0)
}

func TestRunRates_CountsWarmUpFailures(t *testing.T) {
	var n atomic.Int64
	target := serve(t, func(w http.ResponseWriter, _ *http.Request) {
		if i := n.Add(1); i > 20 && i%10 == 0 {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
	})
	results, err := RunRates(t.Context(), rateOptions(target), []Rate{{Write, 100}})
	require.NoError(t, err)
	require.Equal(t, 4, results[0].Failed, "out of 40, including the warm-up")
	require.Contains(t, results[0].Example, "503")
}

func TestRunRates_StopsOnCancel(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	var n atomic.Int64
	o := rateOptions(serve(t, func(http.ResponseWriter, *http.Request) {
		if n.Add(1) == 30 {
			cancel()
		}
	}))
	o.Duration = time.Hour
	_, err := RunRates(ctx, o, []Rate{{Read, 100}})
	require.ErrorIs(t, err, context.Canceled)

	_, err = RunRates(t.Context(), rateOptions(serve(t, http.NotFound)), []Rate{{Read, 100}})
	require.ErrorContains(t, err, "prepare key 0")
}

func TestUneven_ReturnsLargestDeviation(t *testing.T) {
	require.Zero(t, RateResult{Requests: 30, Nodes: map[string]int{"a": 10, "b": 10, "c": 10}}.Imbalance())
	require.InDelta(t, 0.2, RateResult{Requests: 30, Nodes: map[string]int{"a": 11, "b": 11, "c": 8}}.Imbalance(), 1e-9)
	require.InDelta(t, 1, RateResult{Requests: 10, Nodes: map[string]int{"a": 10, "b": 0}}.Imbalance(), 1e-9)
	require.Zero(t, RateResult{}.Imbalance())
}
