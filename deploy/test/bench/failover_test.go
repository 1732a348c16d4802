package main

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/build"
	"understudy.example/deploy/test/bench/internal/trials"
	"understudy.example/pkg/testkit/testsize"
)

// Runs one full trial against an encrypted cluster over each access path.
func TestFailover_EncryptedCluster(t *testing.T) {
	testsize.FullOnly(t)
	build.DependOnSources(t)
	t.Parallel()
	var out, progress strings.Builder
	err := run(t.Context(), []string{
		"failover", "-secure", "-kinds", "kill", "-trials", "1", "-writers", "4", "-readers", "4", "-settle", "100ms", "-o", "json",
		"-ways", "monitor,library,proxy",
	}, &out, &progress)
	require.NoError(t, err, progress.String())
	var rows []trials.Row
	require.NoError(t, json.Unmarshal([]byte(out.String()), &rows))
	require.Len(t, rows, 3)
	for _, r := range rows {
		require.Len(t, r.Trials, 1)
		require.Zero(t, r.Trials[0].Failed, progress.String())
		require.Positive(t, r.Trials[0].MaxPause(), "clients did not observe the failover")
	}
}
