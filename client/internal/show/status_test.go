package show

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// healthyCluster returns a cluster with encryption and a backup. Node names start with prefix. With three
// monitors, the nodes share machines with them.
func healthyCluster(prefix string, monitorCount int) wire.Cluster {
	program, secret := protocol.BuildInfo{Release: "0.2.0", FeatureLevel: 1}, &wire.Encryption{SecretIDs: []string{"a1"}}
	c := wire.Cluster{
		Cluster: "0123456789abcdef0123456789abcdef", Leader: "m1", Term: 2, FeatureLevel: 1, LastBackup: time.Now(),
		Settings: protocol.Settings{ReplicationFactor: 2, MinReplicas: 1},
		Maps: []wire.MapStatus{{
			Name: "default", Epoch: 3, Version: 7, Primary: prefix + "1", Serving: true,
			InSync:   []string{prefix + "1", prefix + "2"},
			Failover: wire.FailoverStatus{Possible: true, Candidate: prefix + "2"},
		}},
	}
	for i := range monitorCount {
		c.Monitors = append(c.Monitors, wire.MonitorStatus{
			Name: fmt.Sprint("m", i+1), Address: fmt.Sprintf("10.0.0.%d:8079", 3-i), Leader: i == 0, Reachable: true,
			Build: program, Encryption: secret,
		})
	}
	for i, state := range []protocol.State{protocol.StatePrimary, protocol.StateStandby} {
		c.Nodes = append(c.Nodes, wire.NodeStatus{
			Name: fmt.Sprint(prefix, i+1), Address: fmt.Sprintf("10.0.0.%d:8080", i+1), State: state,
			Build: program, Encryption: secret, Maps: []wire.NodeMapStatus{{Name: "default", State: state, Role: protocol.Role(state)}},
		})
	}
	return c
}

func status(t *testing.T, c wire.Cluster) string {
	t.Helper()
	var out strings.Builder
	require.NoError(t, Status(&out, c, StatusOptions{Color: true}))
	return out.String()
}

func loseStandby(c *wire.Cluster) {
	c.Nodes[1].State = protocol.StateUnreachable
	c.Nodes[1].HeartbeatAgeMS = 3100
	c.Maps[0].Members = c.Maps[0].InSync
	c.Maps[0].InSync = []string{"app1"}
	c.Maps[0].Failover = wire.FailoverStatus{}
}

func TestStatus_NamesPrimaryOfPairOrExplainsSplit(t *testing.T) {
	c := healthyCluster("app", 1)
	c.Pair = true
	c.Maps = append(c.Maps, c.Maps[0])
	shop := &c.Maps[1]
	shop.Name = "shop"
	require.Contains(t, status(t, c), "HEALTHY  app1 is the primary. If it failed, app2 would take over.")

	shop.Primary = "app2"
	shop.SplitReason = protocol.Reason{Code: protocol.ReasonPinned, Summary: "pinned by an operator"}
	require.Contains(t, status(t, c), "HEALTHY  All 2 maps are served")
	require.Contains(t, status(t, c), `
PAIR_SPLIT  the pair has two primaries, because app2 serves map shop.
  Detail:  pinned by an operator
  Impact:  Clients are not affected.
  Next:    Unless that is intended, move each pinned map back.
           understudy switchover --map shop
`)
}

func TestStatus_ShowsFullestCapacity(t *testing.T) {
	c := healthyCluster("app", 1)
	c.Maps = append(c.Maps, c.Maps[0])
	c.Maps[1].Name = "shop"
	require.NotContains(t, status(t, c), "Memory:")

	c.Maps[0].Size.Capacity = wire.Capacity{Node: "app2", Limit: 200 << 20, Used: 100 << 20, Cached: 64 << 20, Deleted: 1 << 20}
	c.Maps[1].Size.Capacity = wire.Capacity{Limit: 10 << 20, Used: 4 << 20}
	require.Contains(t, status(t, c), `
Memory: 100.0 MiB of 200.0 MiB (50%) used by all maps on app2
        64.0 MiB of that is in caches, which shrink as other data grows
        1.0 MiB of that is deleted keys, which the next write to their map frees
`)

	c.Maps[1].Size.Capacity.Used = 10<<20 - 100
	require.Contains(t, status(t, c), "\nMemory: 10.0 MiB of 10.0 MiB (100%) used by map shop\n\n")
}

func TestStatus_HasOneLayout(t *testing.T) {
	c := healthyCluster("app", 1)
	c.LastBackup = time.Time{}
	require.Equal(t, `HEALTHY  app1 is the primary. If it failed, app2 would take over.

NAME  ROLE     STATE    LAG  ADDRESS
app1  primary  serving  -    10.0.0.1:8080
app2  standby  in sync  0    10.0.0.2:8080
m1    monitor  leader   -    10.0.0.3:8079

no complete backup is recorded: create one with understudy backup save FILE
`, status(t, c))

	loseStandby(&c)
	require.Equal(t, `DEGRADED  app2 is down.

NAME  ROLE     STATE        LAG  ADDRESS
app1  primary  serving      -    10.0.0.1:8080
app2  standby  down for 3s  -    10.0.0.2:8080
m1    monitor  leader       -    10.0.0.3:8079

NODE_DOWN  app2 is down.
  Impact:  Writes have one replica, and failover is unavailable.
  Next:    Start app2 on 10.0.0.2, or that machine if it is off.
           systemctl start understudy-node
`, status(t, c))
}

// All maps lost their primary, but a second fault blocks the failover of some of them.
func TestStatus_ListsIndependentFaultOnce(t *testing.T) {
	for _, blocked := range [][]int{{0}, {2}, {0, 1, 2}} {
		c := healthyCluster("app", 1)
		c.Nodes[0].State = protocol.StateUnreachable
		c.Maps = nil
		for i := range 3 {
			c.Maps = append(c.Maps, wire.MapStatus{Name: fmt.Sprint("map", i), Primary: "app1", InSync: []string{"app1", "app2"}})
		}
		for _, i := range blocked {
			c.Maps[i].Failover.Reason = protocol.Reason{
				Code: protocol.ReasonStaleDirectory, Summary: fmt.Sprint("app2 is stale at record ", i), NextStep: "Mount its disk",
			}
		}

		text := status(t, c)
		for _, line := range []string{"Next:    Start app1", "Detail:  app2 is stale", "Next:    Mount its disk"} {
			require.Equal(t, 1, strings.Count(text, line), "%s in:\n%s", line, text)
		}
	}
}

// The registry adds a standby to the in-sync set before the standby learns that and reports it in a heartbeat.
func TestStatus_LagFollowsInSyncSet(t *testing.T) {
	c := healthyCluster("app", 1)
	replica := &c.Nodes[1].Maps[0]
	replica.State = protocol.StateCatchingUp
	replica.LagRecords = 3
	replica.ReplicaLagMS = 5
	require.Contains(t, status(t, c), "app2  standby  in sync  0    10.0.0.2:8080")

	replica.State = protocol.StateStandby
	c.Maps[0].Members = c.Maps[0].InSync
	c.Maps[0].InSync = []string{"app1"}
	require.Contains(t, status(t, c), "app2  standby  not in sync  3 records, 5 ms  10.0.0.2:8080")
}

// Without a monitor, the in-sync sets come from a node's cache, and lags are known only in records.
func TestStatus_LagWithoutMonitorFollowsReplicas(t *testing.T) {
	c := healthyCluster("app", 1)
	c.SourceNode = "app1"
	c.Maps = append(c.Maps, wire.MapStatus{Map: 7, Name: "orders", Primary: "app1", InSync: []string{"app1", "app2"}})
	require.Equal(t, "0", nodeLag(c, c.Nodes[1]))

	c.Nodes[1].Maps = []wire.NodeMapStatus{
		{Role: protocol.RoleStandby, State: protocol.StateCatchingUp, LagRecords: 1},
		{Map: 7, Role: protocol.RoleStandby, State: protocol.StateCatchingUp, LagRecords: 9000},
	}
	require.Equal(t, "9000 records, 0 ms", nodeLag(c, c.Nodes[1]))

	c.Nodes[1].Maps[1].State = protocol.StateStandby
	c.Maps[1].InSync = []string{"app1"}
	require.Equal(t, "9000 records, 0 ms", nodeLag(c, c.Nodes[1]), "app2 has not learned of its removal")
}

func TestStatus_AddsTableForSeveralMaps(t *testing.T) {
	c := healthyCluster("app", 1)
	c.Maps = append(c.Maps, wire.MapStatus{Map: 7, Name: "orders", Primary: "app2", InSync: []string{"app2"}})

	require.Contains(t, status(t, c), `
MAP      STATE        PRIMARY  IN SYNC     FAILOVER TO
default  healthy      app1     app1, app2  app2
orders   unavailable  app2     app2        -
`)
}

func TestStatus_ColorsOnlyItsOwnWords(t *testing.T) {
	c := healthyCluster("app", 1)
	c.Nodes[1].Disk.Failure = "\x1b[2J"
	c.Nodes[1].Address = "\x1b[2J"

	for color, wantEscapes := range map[bool]int{true: 4, false: 0} {
		var out strings.Builder
		require.NoError(t, Status(terminal{&out}, c, StatusOptions{Color: color, Wide: true}))
		require.Equal(t, wantEscapes, strings.Count(out.String(), "\x1b"), out.String())
	}
}

func TestStatus_ShowsClientsOfProxies(t *testing.T) {
	node := wire.NodeStatus{Name: "app1", Proxies: []wire.ProxyStatus{
		{Name: "auth", State: wire.ProxyServing}, // It does not report.
		{Name: "blog", State: wire.ProxyServing},
		{Name: "shop", State: wire.ProxyRejecting},
		{Name: "wiki", State: wire.ProxyUnresponsive},
	}}
	c := wire.Cluster{Nodes: []wire.NodeStatus{node}, Proxies: []wire.ProxyActivity{
		{Name: "blog", Node: "app2", Traffic: &wire.ProxyTraffic{Clients: 99}},
		{Name: "blog", Node: "app1", Traffic: &wire.ProxyTraffic{Clients: 1}},
		{Name: "shop", Node: "app1", Traffic: &wire.ProxyTraffic{Clients: 12}},
		{Name: "wiki", Node: "app1"},
	}}

	require.Equal(t, "Proxies on app1: auth, blog (1 client), shop (rejecting, 12), wiki (unresponsive)\n", proxyBlock(c))
}

func TestStatus_KeepsProxyAndClientsOnOneLine(t *testing.T) {
	c := wire.Cluster{Nodes: []wire.NodeStatus{{Name: "app1"}}}
	for name := range strings.FieldsSeq("analytics blog chat crm forum mail photos shop tickets wiki") {
		c.Nodes[0].Proxies = append(c.Nodes[0].Proxies, wire.ProxyStatus{Name: name, State: wire.ProxyServing})
		c.Proxies = append(c.Proxies, wire.ProxyActivity{Name: name, Node: "app1", Traffic: new(wire.ProxyTraffic)})
	}

	require.Equal(t, `Proxies on app1: analytics (0 clients), blog (0), chat (0), crm (0), forum (0), mail (0),
                 photos (0), shop (0), tickets (0), wiki (0)
`, proxyBlock(c))
}

func TestStatus_ExplainsDeclinedOffers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		until := time.Now().Add(12 * time.Second).UnixMilli()
		for declined, want := range map[protocol.OffersDeclined]string{
			{Reason: protocol.DeclineDisabled}:                        "as long as offers-disabled is set.",
			{Reason: protocol.DeclineRecentCrash, UntilUnixMS: until}: "for another 12s: app1 has crashed.",
			{Reason: protocol.DeclineNoStandby, UntilUnixMS: until}:   "for up to 12s: app1 has just taken over, and has no standby.",
		} {
			c := healthyCluster("app", 3)
			require.NotContains(t, status(t, c), "Redis writes")

			c.Nodes[0].Maps[0].OffersDeclined = declined
			text := strings.Join(strings.Fields(status(t, c)), " ")
			require.Regexp(t, "^HEALTHY", text)
			require.Contains(t, text, "Redis writes to map default run in the proxies, which is slower, "+want)
		}
	})
}
