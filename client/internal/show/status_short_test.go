package show

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// healthyCluster returns a cluster with encryption, a VIP and a backup. Node names start with prefix. With three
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
			Build: program, Encryption: secret, Maps: []wire.NodeMapStatus{{Name: "default", State: state}},
			VIP: protocol.VIP{Address: "10.0.0.100", Usable: true},
		})
	}
	c.Nodes[0].VIP.State = protocol.VIPHeld
	return c
}

func shortStatus(t *testing.T, c wire.Cluster) string {
	t.Helper()
	var out strings.Builder
	require.NoError(t, ShortStatus(&out, c))
	return out.String()
}

func TestShortStatus_SummarizesHealthyCluster(t *testing.T) {
	c := healthyCluster("app", 1)
	require.Equal(t, `app1 serves map default.
If it failed now, app2 would take over, and no acknowledged write would be lost.

MAP      EPOCH  VERSION  PRIMARY  SERVING  IN SYNC     FAILOVER
default  3      7        app1     yes      app1, app2  possible, to app2

primary app1 at 10.0.0.1:8080, standby app2 at 10.0.0.2:8080,
monitor m1 at 10.0.0.3:8079, version 0.2.0
app1 holds the virtual IP 10.0.0.100
the last complete backup was made at `+c.LastBackup.UTC().Format(time.RFC3339)+`, 0 min ago
`, shortStatus(t, c))
	require.ErrorIs(t, ShortStatus(fullDisk{}, c), errFull)
}

func TestShortStatus_FitsTenLines(t *testing.T) {
	for length := 1; length <= 24; length++ {
		for _, monitorCount := range []int{1, 3} {
			c := healthyCluster(strings.Repeat("n", length), monitorCount)
			const release = "v0.0.0-20260102030405-0123456789ab"
			for i := range c.Monitors {
				c.Monitors[i].Build.Release = release
			}
			c.Nodes[0].Build.Release, c.Nodes[1].Build.Release = release, release
			text := shortStatus(t, c)
			require.LessOrEqual(t, strings.Count(text, "\n"), 10, text)
			require.NotRegexp(t, `.{81}|[0-9a-f]{9}`, text)
			require.Contains(t, text, "no acknowledged write would be lost")
		}
	}
}

func TestShortStatus_FallsBackToTablesIfUnusual(t *testing.T) {
	for name, change := range map[string]func(*wire.Cluster){
		"no leader":         func(c *wire.Cluster) { c.Leader = "" },
		"two maps":          func(c *wire.Cluster) { c.Maps = append(c.Maps, c.Maps[0]) },
		"two versions":      func(c *wire.Cluster) { c.Nodes[1].Build.Release = "0.2.1" },
		"an upgrade":        func(c *wire.Cluster) { c.FeatureLevel, c.LevelDelayMS = 0, 1000 },
		"a new secret":      func(c *wire.Cluster) { c.Nodes[1].Encryption = &wire.Encryption{SecretIDs: []string{"a1", "b2"}} },
		"plaintext clients": func(c *wire.Cluster) { c.Nodes[1].Encryption.PlaintextHosts = []string{"10.0.0.7"} },
		"spread reads":      func(c *wire.Cluster) { c.Settings.Reads = protocol.ReadsSpread },
		"a chain":           func(c *wire.Cluster) { c.Nodes[1].Maps[0].Upstream = "app3" },
		"an async standby":  func(c *wire.Cluster) { c.Nodes[1].Async = true },
		"catching up":       func(c *wire.Cluster) { c.Nodes[1].Maps[0].State = protocol.StateCatchingUp },
	} {
		c := healthyCluster("app", 1)
		change(&c)
		require.Contains(t, shortStatus(t, c), "HEARTBEAT", name)
	}
}

// Scripts parse this table to find the leader of a single-machine cluster.
func TestShortStatus_KeepsTableForLocalMonitors(t *testing.T) {
	c := healthyCluster("app", 3)
	for i := range c.Monitors {
		c.Monitors[i].Build.Release = "(devel)"
	}
	for i := range c.Nodes {
		n := &c.Nodes[i]
		n.Address, n.Build.Release = fmt.Sprint("127.0.0.1:1808", i), "(devel)"
		n.VIP = protocol.VIP{}
	}
	require.Regexp(t, `(?ms)^default .* possible, to app2$.*^m1 +yes`, shortStatus(t, c))
}

// The primary has restarted with its data disk unmounted, and no replica of any map can take over.
func TestShortStatus_SingleFaultFits(t *testing.T) {
	c := healthyCluster("app", 1)
	c.Nodes[0].State, c.Nodes[0].UUID = protocol.StateUnreachable, "old"
	c.Maps = nil
	for i := range 40 {
		reason := fmt.Sprint(i, strings.Repeat(" app1 is down", 30))
		c.Maps = append(c.Maps, wire.MapStatus{Name: fmt.Sprint("map", i), Primary: "app1", Failover: wire.FailoverStatus{Reason: reason}})
	}
	down := shortStatus(t, c)
	require.Regexp(t, `^app1 is down\. `, down)
	c.Rejected = []wire.NodeEvidence{{Name: "app1", UUID: "new", Address: c.Nodes[0].Address}}
	unmounted := shortStatus(t, c)
	require.Contains(t, unmounted, "mounted")
	require.NotContains(t, unmounted, "down")
	for _, text := range []string{down, unmounted} {
		require.LessOrEqual(t, strings.Count(text, "\n"), 15, text)
		require.NotRegexp(t, `.{101}`, text)
	}
}
