package endpoint

import (
	"net/http"
	"net/http/httptest"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/transport/requeststats"
)

// Package httpd rejects some requests before they reach package httpapi.
func TestEndpoint_CountsRejectedRequests(t *testing.T) {
	var statuses []int
	observe := func(_ string, status int, _ string, _ time.Duration) { statuses = append(statuses, status) }
	e := &Endpoint{opts: Options{RequestStats: requeststats.NewCounter(), Observe: observe}}
	e.metrics = newRequestMetrics(prometheus.NewRegistry())
	for _, path := range []string{"/v1/kv/a", "/metrics"} {
		e.countRejection(httptest.NewRequestWithContext(t.Context(), http.MethodGet, path, http.NoBody))
	}
	require.Equal(t, []int{http.StatusServiceUnavailable}, statuses)
}
