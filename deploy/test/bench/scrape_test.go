package main

import (
	"io"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestScrape_ReadsUnlabeledMetric(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
		_, _ = io.WriteString(w, "# HELP a one\na 1.5\nab 7\nb 2e3\nc{of=\"x\"} 3\nd much\n")
	}))
	defer server.Close()
	for name, want := range map[string]float64{"a": 1.5, "b": 2000} {
		value, err := scrape(t.Context(), server.Client(), server.URL, name)
		require.NoError(t, err)
		require.InDelta(t, want, value, 0)
	}
	for _, name := range []string{"c", "d", "e"} {
		_, err := scrape(t.Context(), server.Client(), server.URL, name)
		require.ErrorContains(t, err, "does not report "+name)
	}
	server.Close()
	_, err := scrape(t.Context(), server.Client(), server.URL, "a")
	require.Error(t, err)
}
