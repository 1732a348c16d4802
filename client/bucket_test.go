package main

import (
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/health"
	"understudy.example/pkg/transport/wire"
)

const bucketURL = "https://s3.example.org/votes/shop"

// monitorsWithBucket returns two monitors, and a bucket whose object names both.
func monitorsWithBucket() []wire.MonitorView {
	return []wire.MonitorView{
		{Name: "m1", Address: "10.0.0.1:8079", Reachable: true},
		{Name: "m2", Address: "10.0.0.2:8079", Reachable: true},
		{Name: "vote", Address: bucketURL, Reachable: true, InSync: []string{"m1", "m2"}},
	}
}

func TestHealthWithABucket(t *testing.T) {
	c := wellCluster()
	c.Monitors = monitorsWithBucket()
	says := func() string { return health.Assess(c, health.Process{}, nil).Summary }
	require.Contains(t, says(), "well: ")

	c.Monitors[0].BucketTrouble = "monitor m1 cannot reach the bucket"
	require.Contains(t, says(), "at risk: the cluster is served, but monitor m1 cannot reach the bucket")

	c.Nodes[0].Address, c.Nodes[1].Address = "10.0.0.1:8080", "10.0.0.2:8080"
	c.Monitors[0].Reachable = false
	require.Equal(t, "at risk: All 2 maps are served, but requests would wait if the machine of app2 failed.", says())
}

// Only the process is killed, so the standby takes over.
func TestALimitedFailoverIsNotImpossibleForAKill(t *testing.T) {
	m := wire.MapView{Epoch: 3, Failover: wire.FailoverView{Candidate: "app2", Reason: "not if its machine fails"}}
	require.False(t, failoverImpossible(m, m))
}
