package setup

import (
	"net/netip"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/host"
	"understudy.example/pkg/transport/wire"
)

// factsWithAddresses returns the facts of a new machine at 10.0.0.4. nodes is a list of addresses.
func factsWithAddresses(monitor, nodes string) joinFacts {
	j := joinFacts{hostname: "new", source: netip.MustParseAddr("10.0.0.4"), networks: parseNetworks("10.0.0.4/24 10.0.0.5/24")}
	j.status.Monitors = []wire.MonitorStatus{{Name: "m1", Address: monitor, Reachable: true}}
	for address := range strings.FieldsSeq(nodes) {
		j.status.Nodes = append(j.status.Nodes, wire.NodeStatus{Name: address, Address: address})
	}
	return j
}

func TestPlanNode_FollowsClusterPorts(t *testing.T) {
	for name, tt := range map[string]struct {
		monitor, nodes, settings, want string
		options                        Options
	}{
		"first node":             {monitor: "m:7400", want: "7400"},
		"second node":            {monitor: "m:7500", nodes: "a:7400", want: "7400"},
		"peer sharing its host":  {monitor: "m:8080", nodes: "m:8081", want: "8080"},
		"no other machine":       {monitor: "10.0.0.4:8081", want: "8080"},
		"local monitor and node": {monitor: "10.0.0.4:7400", nodes: "10.0.0.4:7401 a:7400", want: "7402"},
		"another local address":  {monitor: "10.0.0.4:7401", nodes: "10.0.0.5:7400", want: "7400"},
		"privileged port":        {monitor: "m:443", nodes: "a:1023", want: "8080"},
		"rerun":                  {monitor: "m:7400", settings: keyListen + "=10.0.0.4:8080", want: "8080"},
		"explicit host":          {monitor: "m:7400", options: Options{Listen: "10.0.0.4"}, want: "7400"},
		"explicit port":          {monitor: "m:7400", options: Options{Listen: ":9000"}, want: "9000"},
		"forwarded ports":        {monitor: "nat:9001", options: Options{Advertise: "nat:9002"}, want: "8080"},
	} {
		t.Run(name, func(t *testing.T) {
			j := factsWithAddresses(tt.monitor, tt.nodes)
			j.options = tt.options
			j.state.node.text = host.EnvFile(tt.settings)

			p, err := j.planNode()
			require.NoError(t, err)
			require.Equal(t, "10.0.0.4:"+tt.want, p.listen)
		})
	}
}

func TestPlanNode_KeepsPortOfReplacedNode(t *testing.T) {
	j := joinFacts{status: clusterWithLostNode(), hostname: "two", source: netip.MustParseAddr("10.0.0.4")}
	j.status.Nodes[1].Address = "10.0.0.2:7400"
	j.options.Replace = true

	p, err := j.planNode()
	require.NoError(t, err)
	require.Equal(t, "10.0.0.4:7400", p.listen)
}

func TestPlanMonitor_FollowsClusterPorts(t *testing.T) {
	for listen, want := range map[string]string{"": "10.0.0.4:7500", ":9000": "10.0.0.4:9001"} {
		j := joinSession{facts: factsWithAddresses("a:7500", "a:7400")}
		j.facts.token.Bucket = Bucket{URL: "https://store/votes", Key: "key"}
		j.facts.options.Listen = listen

		require.NoError(t, j.buildPlans())
		require.Equal(t, want, j.monitor.listen)
	}
}

func TestPorts_FirstNodeFollowsLocalMonitor(t *testing.T) {
	j := factsWithAddresses("10.0.0.4:7400", "")
	j.state.monitor = settings{kindMonitor, keyListen + "=10.0.0.4:7400\n"}
	p, err := j.planNode()
	require.NoError(t, err)
	require.Equal(t, "10.0.0.4:7401", p.listen)
}

func TestPorts_AsyncPortIsNotCopied(t *testing.T) {
	j := factsWithAddresses("m:7400", "a:8080 b:7400")
	j.status.Nodes[0].Async = true
	p, err := j.planNode()
	require.NoError(t, err)
	require.Equal(t, "10.0.0.4:7400", p.listen)
}

func TestPorts_ReplacementKeepsLostMonitorPort(t *testing.T) {
	j := factsWithAddresses("a:8081", "a:7400 b:7400")
	j.status.Monitors = append(j.status.Monitors, wire.MonitorStatus{Name: "m2", Address: "b:7500"})
	got, err := j.defaultMonitorAddress(nodePlan{name: "b:7400", listen: "10.0.0.4:7400", isReplacement: true})
	require.NoError(t, err)
	require.Equal(t, "10.0.0.4:7500", got)
}
