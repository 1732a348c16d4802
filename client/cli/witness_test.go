package cli

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/health"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

const bucketURL = "https://s3.example.org/votes/shop"

// monitorsWithWitness returns two monitors and a witness that lists both.
func monitorsWithWitness() []wire.MonitorStatus {
	return []wire.MonitorStatus{
		{Name: "m1", Address: "10.0.0.1:8079", Reachable: true},
		{Name: "m2", Address: "10.0.0.2:8079", Reachable: true},
		{Name: "vote", Address: bucketURL, Reachable: true, InSync: []string{"m1", "m2"}},
	}
}

func TestHealth_ReportsWitnessFaults(t *testing.T) {
	c := healthyCluster()
	c.Monitors = monitorsWithWitness()
	summary := func() string { return health.Assess(c, health.Process{}, nil).Summary }
	require.Contains(t, summary(), "healthy: ")

	c.Monitors[0].WitnessFault = "monitor m1 cannot reach the bucket"
	require.Contains(t, summary(), "at risk: monitor m1 cannot use the bucket")

	c.Nodes[0].Address, c.Nodes[1].Address = "10.0.0.1:8080", "10.0.0.2:8080"
	c.Monitors[0].Reachable = false
	require.Equal(t, "at risk: monitor m1 is down or unreachable. app1 serves all maps, but requests would wait if the machine of app2 failed.", summary())
}

// Only the process is killed, not its machine, so the standby can take over.
func TestFailoverImpossible_IgnoresLimitedFailover(t *testing.T) {
	m := wire.MapStatus{
		Epoch: 3,
		Failover: wire.FailoverStatus{
			Candidate: "app2", Reason: protocol.Reason{Code: protocol.ReasonOther, Summary: "not if its machine fails"},
		},
	}
	require.False(t, failoverImpossible(m, m))
}

func TestMonitor_AddsAndRemovesWitness(t *testing.T) {
	const withBucket = "; tiebreaker: " + bucketURL + "\n"
	f, all := newFakeMonitor(t), monitorsWithWitness()
	f.on("POST /v1/monitors", wire.Monitors{Monitors: all})
	require.Equal(t, result{problem.ExitOK, "monitors: m1, m2" + withBucket, ""},
		f.run(t, "monitor", "add", "vote", bucketURL))
	require.Contains(t, f.requests(), `POST /v1/monitors {"name":"vote","address":"`+bucketURL+`"}`)

	f.on("DELETE /v1/monitors/vote", wire.Monitors{Monitors: all[:2]})
	require.Equal(t, "monitors: m1, m2\n", f.run(t, "monitor", "remove", "vote").stdout)

	all[2].InSync = []string{"m1"}
	f.on("POST /v1/monitors", wire.Monitors{Monitors: all})
	require.Contains(t, f.run(t, "monitor", "add", "vote", bucketURL).stdout, withBucket+"the bucket does not list both monitors yet")
	f.on("POST /v1/monitors", wire.Monitors{Monitors: slices.Delete(all, 1, 2)})
	require.Contains(t, f.run(t, "monitor", "add", "vote", bucketURL).stdout,
		"monitors: m1"+withBucket+"the bucket has no effect with only one monitor. ")

	for _, name := range []string{"monitor add m h:1", "monitor remove m"} {
		require.Greater(t, parseCommand(t, name).Timeout*9/10, httpx.ForwardTimeout, name)
	}
}

func TestMonitorAdd_RejectsInvalidBucket(t *testing.T) {
	f := newFakeMonitor(t)
	for operand, wantText := range map[string]string{
		bucketURL:                            "usage:",
		"'' " + bucketURL:                    "expected a name followed by",
		bucketURL + "?key=hidden vote":       "expected a name followed by",
		"vote https://id:hidden@host/votes":  "put the access key in a file",
		"vote s3://votes/shop":               "use https://HOST/BUCKET/PREFIX",
		"vote https://s3.example.org":        "use https://HOST/BUCKET/PREFIX",
		"vote s3.example.org/votes/the-shop": "https://HOST/BUCKET/PREFIX",
	} {
		got := f.run(t, splitWords("monitor add "+operand)...)
		require.Equal(t, problem.ExitUsage, got.code, operand)
		require.Contains(t, got.stderr, wantText, operand)
		require.NotContains(t, got.stderr, "hidden")
	}
	require.Empty(t, f.requests())
}
