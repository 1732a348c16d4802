package server

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/daemon/page"
	"understudy.example/pkg/transport/wire"
)

func TestTheLimitsOfWhatTheLibraryReports(t *testing.T) {
	a := newAPI(new(fakeCoordinator))
	for body, status := range map[string]int{
		`{"failed":1000000,"longest_us":3600000000}`: http.StatusOK,
		`{"failed":1000001}`:                         http.StatusBadRequest,
		`{"failed":1,"longest_us":3600000001}`:       http.StatusBadRequest,
		`{"failed":-1}`:                              http.StatusBadRequest,
	} {
		require.Equal(t, status, ask(t, a, "POST", wire.PathWaited, body).Code, body)
	}
	w, r := httptest.NewRecorder(), httptest.NewRequestWithContext(t.Context(), "GET", page.PathView, nil)
	r.Header.Set(wire.HeaderForwarded, "m2")
	a.ServeHTTP(w, r)
	var v page.View
	require.NoError(t, json.Unmarshal(w.Body.Bytes(), &v))
	require.Len(t, v.Hour.Reports, 1)
	require.Contains(t, v.Hour.Reports[0], "report 1,000,000 failed, longest 3,600,000 ms")
}

func TestTheAnswersOfAnOlderNodeCount(t *testing.T) {
	r := newRequestTally(func() []wire.MonitorSelf { return nil })
	for _, at := range [][2]uint64{{1, 100}, {1, 110}, {2, 5}} {
		hb := wire.Heartbeat{Requests: wire.Latencies{3: at[1]}}
		hb.Boot.Count = at[0]
		r.addHeartbeat(&hb)
	}
	require.EqualValues(t, 15, r.summary().Requests)
}
