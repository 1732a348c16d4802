package cli

import (
	"io"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

func mapWithKeys(name string, keys int) wire.MapStatus {
	return wire.MapStatus{Name: name, Size: wire.MapSize{Keys: keys}}
}

func serveEmptyState(w http.ResponseWriter, _ *http.Request) {
	w.Header().Set(wire.HeaderRevision, "1")
	_, _ = io.WriteString(w, "{}")
}

func TestSuggestMap_ChangesOnlyStandardError(t *testing.T) {
	for _, line := range []string{"list", "list -o json", "get k", "ttl k", "delete k", "-get-state primary"} {
		f := newFakeMonitor(t)
		f.handlers["GET /v1/state"] = serveEmptyState
		want := f.run(t, strings.Fields(line)...)
		want.stderr = "client: map default is empty, but map shop has keys: to use it, add --map shop\n" + want.stderr

		f.on("GET /v1/maps", []wire.MapStatus{mapWithKeys("default", 0), mapWithKeys("blog", 1), mapWithKeys("shop", 2)})
		require.Equal(t, want, f.run(t, strings.Fields(line)...), line)
	}
}

func TestSuggestMap_StaysSilent(t *testing.T) {
	for name, response := range map[string]any{
		"default has keys":   []wire.MapStatus{mapWithKeys("default", 1), mapWithKeys("shop", 2)},
		"all maps are empty": []wire.MapStatus{mapWithKeys("default", 0), mapWithKeys("shop", 0)},
		"unfinished restore": []wire.MapStatus{{Name: "shop", Hidden: true, Size: wire.MapSize{Keys: 1}}},
		"lookup fails":       problem.Errorf(problem.Forbidden, "denied"),
	} {
		f := newFakeMonitor(t)
		f.on("GET /v1/maps", response)
		require.Zero(t, f.run(t, "list"), name)
	}
}

func TestSuggestMap_SkipsNeedlessLookup(t *testing.T) {
	f := newFakeMonitor(t)
	require.Zero(t, f.run(t, "list", "--map", "orders"))

	f.put(t, "k", "v")
	require.Equal(t, "k\n", f.run(t, "list").stdout)
	require.Equal(t, "v\n", f.run(t, "get", "k").stdout)
	require.NotContains(t, f.requests(), "GET /v1/maps")
}

func TestSuggestMap_AbandonsSlowLookup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newUnstartedFakeMonitor(t, "m1:8080")
		f.handlers["GET /v1/state"] = serveEmptyState
		f.handlers["GET /v1/maps"] = func(_ http.ResponseWriter, r *http.Request) { <-r.Context().Done() }

		start := time.Now()
		stdout, err := f.runInMemory(t, "", "-get-state", "primary")

		require.NoError(t, err)
		require.Equal(t, "{}\n", stdout)
		require.InDelta(t, framework.SuggestionTimeout, time.Since(start), float64(10*time.Millisecond))
	})
}

func TestSuggestMap_ExplainsMissingKey(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const missing = "client: key \"visits\" not found\n"
		f := newInMemoryMonitor(t)
		f.on("GET /v1/maps", []wire.MapStatus{mapWithKeys("default", 18), mapWithKeys("redis", 0)})
		require.Equal(t, missing, f.run(t, "get", "visits").stderr)

		const hint = "client: searched only map default; map redis is a separate set of keys: to use it, add --map redis\n"
		f.on("GET /v1/maps", []wire.MapStatus{mapWithKeys("default", 18), mapWithKeys("redis", 1)})
		require.Equal(t, result{problem.ExitFailed, "", hint + missing}, f.run(t, "get", "visits"))
	})
}
