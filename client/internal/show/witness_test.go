package show

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// twoMachines returns a healthy cluster with a node and a monitor on each of two machines, and a bucket.
func twoMachines() wire.Cluster {
	c := healthyCluster("app", 2)
	c.Monitors[0].Address, c.Monitors[1].Address = "10.0.0.1:8079", "10.0.0.2:8079"
	c.Monitors = append(c.Monitors, wire.MonitorStatus{
		Name: "vote", Address: "https://s3.example.org/votes/shop", Reachable: true, InSync: []string{"m1", "m2"},
	})
	return c
}

func TestStatus_IncludesWitness(t *testing.T) {
	require.Contains(t, status(t, twoMachines()), "bucket  tiebreaker  lists m1, m2  -    https://s3.example.org/votes/shop\n")
}

func TestStatus_ReportsWitnessFault(t *testing.T) {
	c := twoMachines()
	c.Monitors[1].WitnessFault, c.Monitors[2].InSync = "monitor m2 is missing", []string{"m1"}
	c.Maps[0].Failover = wire.FailoverStatus{Candidate: "app2", Reason: protocol.Reason{Code: protocol.ReasonOther, Summary: "not if its machine fails"}}
	var out strings.Builder
	require.NoError(t, Status(&out, c, StatusOptions{Wide: true}))
	text := out.String()
	require.Regexp(t, `(?ms)^default .* limited: not if its machine fails$.*^m2 +no +yes +no `, text)
	require.Regexp(t, `0.2.0 +1 +m1, m2, app1, app2\n$`, text, "a bucket has no version and no secret")
	c.Monitors[2].Reachable = false
	out.Reset()
	require.NoError(t, Status(&out, c, StatusOptions{Wide: true}))
	require.Regexp(t, `(?m)^m2 +no +yes +unknown .*\nvote +- +no `, out.String())
}

func TestDescribePromotion_ExplainsLimitedFailover(t *testing.T) {
	require.Regexp(t, `^  not if its machine fails\n  app2 would be promoted within`,
		describePromotion(wire.FailoverPrediction{Candidate: "app2", Reason: protocol.Reason{Code: protocol.ReasonOther, Summary: "not if its machine fails"}}))
}
