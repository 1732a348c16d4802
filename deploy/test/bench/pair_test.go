package main

import (
	"errors"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

func TestPairWorkload_ReportsMedianByStoreAndMachine(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		takes := func(latency time.Duration) redisClient {
			next := time.Second // an outlier
			return func(...string) (string, error) {
				time.Sleep(next)
				next = latency
				return "", nil
			}
		}
		stores := []pairStore{{clients: [2]redisClient{takes(1), takes(2)}}, {clients: [2]redisClient{takes(3), takes(4)}}}

		medians, err := commandWorkload("PING", "PING").measure(t.Context(), stores, 0)
		require.NoError(t, err)
		require.Equal(t, [][2]time.Duration{{1, 2}, {3, 4}}, medians)
	})
}

func TestPair_RejectsFlagsThatJobsWouldIgnore(t *testing.T) {
	notIsolated := errors.New("no namespaces")
	require.ErrorIs(t, runPair(t.Context(), []string{"-jobs"}, io.Discard, notIsolated), notIsolated)
	require.ErrorIs(t, runPair(t.Context(), []string{"-jobs", "-throughput"}, io.Discard, notIsolated), errUsage)
	require.ErrorIs(t, runPair(t.Context(), []string{"-jobs", "-duration", "1s"}, io.Discard, notIsolated), errUsage)
}
