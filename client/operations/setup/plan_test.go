package setup

import (
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

func parseNetworks(text string) (all []netip.Prefix) {
	for word := range strings.FieldsSeq(text) {
		all = append(all, netip.MustParsePrefix(word))
	}
	return all
}

// clusterWithLostNode returns a cluster in which node two is down and out of sync.
func clusterWithLostNode() wire.Cluster {
	return wire.Cluster{
		Cluster: "c1", Monitors: []wire.MonitorStatus{{Address: "10.0.0.3:8080"}},
		Maps: []wire.MapStatus{{Name: "default", Epoch: 1, InSync: []string{"one"}}},
		Nodes: []wire.NodeStatus{
			{Name: "one", UUID: "u1", Address: "10.0.0.1:9000"},
			{Name: "two", UUID: "u2", Address: "10.0.0.2:9000", State: protocol.StateUnreachable},
		},
	}
}

func TestChooseMonitorHost_SelectsReachableAddress(t *testing.T) {
	for _, tt := range []struct{ networks, routed, want string }{
		{"10.0.0.3/24 fd00::3/64", "", "10.0.0.3"},
		{"fd00::3/64", "", "fd00::3"},
		{"172.17.0.1/16 10.0.0.3/24", "10.0.0.3", "10.0.0.3"},
		{"172.17.0.1/16 10.0.0.3/24", "", "several addresses, 172.17.0.1, 10.0.0.3"},
		{"", "", "no address that other machines can reach"},
	} {
		routed, _ := netip.ParseAddr(tt.routed) // zero without a route
		got, err := chooseMonitorHost(parseNetworks(tt.networks), routed)
		if err != nil {
			require.ErrorContains(t, err, tt.want)
			require.Contains(t, tt.want, " ", "an address was expected")
		} else {
			require.Equal(t, tt.want, got.String())
		}
	}
}

func TestPlanNode_DerivesAndValidatesPlan(t *testing.T) {
	facts := func() joinFacts {
		return joinFacts{
			status: clusterWithLostNode(), hostname: "new", networks: parseNetworks("10.0.0.4/24"), source: netip.MustParseAddr("10.0.0.4"),
		}
	}
	plan, err := facts().planNode()
	require.NoError(t, err)
	require.Equal(t, nodePlan{
		name: "new", listen: "10.0.0.4:9000", address: "10.0.0.4:9000", monitors: []string{"10.0.0.3:8080"},
	}, plan)

	remote := facts()
	remote.networks, remote.hostname, remote.options.Replace, remote.status.Nodes[1].Async = nil, "two", true, true
	plan, err = remote.planNode()
	require.NoError(t, err)
	require.True(t, plan.asyncStandby, "the replaced node was asynchronous")

	for want, change := range map[string]func(*joinFacts){
		"Choose another with --name": func(j *joinFacts) { j.hostname = strings.Repeat("h", 64) },
		"has joined another cluster": func(j *joinFacts) { j.state.identity.Cluster = "c2" },
		"no node named new":          func(j *joinFacts) { j.options.Replace = true },
		"cannot reach this one":      func(j *joinFacts) { j.source = netip.MustParseAddr("127.0.1.1") },
		"cannot be renamed": func(j *joinFacts) {
			j.state.identity.Cluster, j.state.node.text, j.options.Name = "c1", keyName+"=two", "new"
		},
		"two was removed from the cluster": func(j *joinFacts) {
			j.state.identity, j.hostname, j.status.Nodes[1].Removed = identity{Cluster: "c1", UUID: "u2"}, "two", true
		},
		"add --confirm-stopped": func(j *joinFacts) {
			j.hostname, j.options.Replace, j.status.Maps[0].InSync = "two", true, []string{"gone", "two"}
		},
	} {
		j := facts()
		change(&j)
		_, err := j.planNode()
		require.ErrorContains(t, err, want)
	}
}

func TestRemainingReplaceDelay_CountsFromLastHeartbeat(t *testing.T) {
	status := clusterWithLostNode()
	for ageMS, want := range map[int64]time.Duration{-1: 50 * time.Second, 59_999: time.Millisecond, 60_000: 0, 60_001: 0} {
		status.Nodes[1].HeartbeatAgeMS = ageMS
		remaining, err := remainingReplaceDelay(status, "two", 10*time.Second)
		require.NoError(t, err)
		require.Equal(t, want, remaining)
	}
	status.Nodes[0].PeerStatus, status.Nodes[1].HeartbeatAgeMS = map[string]string{"two": wire.PeerUp}, 60_000
	_, err := remainingReplaceDelay(status, "two", time.Hour)
	require.ErrorContains(t, err, "but one can")
	_, err = remainingReplaceDelay(status, "one", time.Hour)
	require.ErrorContains(t, err, "is running again")
}

func TestClockSkewWarning_ReportsLargeSkew(t *testing.T) {
	require.Empty(t, clockSkewWarning(wire.NodeStatus{ClockSkewMS: 59_999}))
	require.Contains(t, clockSkewWarning(wire.NodeStatus{Name: "one", ClockSkewMS: -60_000}), "the clock of one is 1m0s behind")
}

func TestExplainLost_SuggestsBestReplica(t *testing.T) {
	status := clusterWithLostNode()
	status.Nodes[0].Maps = []wire.NodeMapStatus{{Name: "default", Position: protocol.Position{Epoch: 1, Seq: 5}}}
	require.Contains(t, explainLost(status, []string{"default"}), "understudy failover --map default --to one --force")
}
