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

func TestShortStatus_IncludesWitness(t *testing.T) {
	c := twoMachines()
	text := shortStatus(t, c)
	require.LessOrEqual(t, strings.Count(text, "\n"), 10, text)
	require.Regexp(t, `witness vote with m1 and m2\sat https://s3.example.org/votes/shop,\sversion`, text)

	c.Nodes[0].VIP, c.Nodes[1].VIP = protocol.VIP{}, protocol.VIP{}
	require.Contains(t, shortStatus(t, c), `
MONITOR  LEADER  REACHABLE  IN WITNESS  ADDRESS
m1       yes     yes        yes         10.0.0.1:8079
m2       no      yes        yes         10.0.0.2:8079
vote     -       yes        -           https://s3.example.org/votes/shop
`)
}

func TestStatus_ReportsWitnessFault(t *testing.T) {
	c := twoMachines()
	c.Monitors[1].WitnessFault, c.Monitors[2].InSync = "monitor m2 is missing", []string{"m1"}
	c.Maps[0].Failover = wire.FailoverStatus{Candidate: "app2", Reason: "not if its machine fails"}
	var out strings.Builder
	require.NoError(t, Status(&out, c))
	text := out.String()
	require.Regexp(t, `(?ms)^default .* limited: not if its machine fails$.*^m2 +no +yes +no `, text)
	require.Regexp(t, `0.2.0 +1 +m1, m2, app1, app2\n$`, text, "a bucket has no version and no secret")
	c.Monitors[2].Reachable = false
	out.Reset()
	require.NoError(t, Status(&out, c))
	require.Regexp(t, `(?m)^m2 +no +yes +unknown .*\nvote +- +no `, out.String())
}

func TestDescribePromotion_ExplainsLimitedFailover(t *testing.T) {
	require.Regexp(t, `^  not if its machine fails\n  app2 would be promoted within`,
		describePromotion(wire.FailoverPrediction{Candidate: "app2", Reason: "not if its machine fails"}))
}
