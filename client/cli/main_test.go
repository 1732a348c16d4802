package cli

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

func TestRun_MapsRejectionsToExitCodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for code, want := range map[problem.Code]int{
			problem.NotUpdatable:   problem.ExitRejected,
			problem.OutcomeUnknown: problem.ExitUnavailable,
			problem.NoPrimary:      problem.ExitUnavailable,
			problem.TooLarge:       problem.ExitFailed,
		} {
			f := newInMemoryMonitor(t)
			f.data.Fail = func(*kv.Txn) error { return problem.Errorf(code, "the reason why") }
			got := f.run(t, "--timeout", "500ms", "put", "name", "Ada")
			require.Equal(t, want, got.code, code)
			require.Empty(t, got.stdout)
			require.Contains(t, got.stderr, "the reason why")
		}
	})
}

func TestRun_ReportsUnreachableMonitor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		got := runOn(t, emptyNetwork(), "", "--monitor", closedAddress, "--timeout", "400ms", "status")
		require.Equal(t, problem.ExitUnavailable, got.code)
		require.Equal(t,
			"client: nothing listens at "+closedAddress+
				": if only the monitor is down, pass a node's address, such as --monitor 127.0.0.1:8081 in the local cluster. "+
				"Otherwise, start a cluster with go run ./deploy/local or understudy init, "+
				"join one with understudy join, or pass --monitor or --login\n",
			got.stderr)
	})
}

// A node cannot stand in for the monitor here, but the cluster may well be running.
func TestKillPrimary_AsksForMonitor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		got := runOn(t, emptyNetwork(), "", "--monitor", closedAddress, "--timeout", "400ms", "-kill-primary")

		require.Equal(t, problem.ExitUnavailable, got.code)
		require.Contains(t, got.stderr, "if only the monitor is down, restart it")
	})
}

func TestRun_ReportsInterruption(t *testing.T) {
	f := newFakeMonitor(t)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	var out, errs strings.Builder
	code := framework.Process{Args: []string{"--monitor", f.address, "status"}, Env: noEnv, Stdout: &out, Stderr: &errs}.Run(ctx, Commands())
	require.NotZero(t, code)
	require.Equal(t, "client: interrupted: context canceled\n", errs.String())
}
