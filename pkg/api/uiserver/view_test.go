package uiserver

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// healthy returns a healthy two-node cluster with the given number of maps.
func healthy(maps int) wire.Cluster {
	c := wire.Cluster{
		Cluster: "c1", Leader: "m1", Settings: protocol.DefaultSettings(),
		Monitors: []wire.MonitorStatus{{Name: "m1", Reachable: true, Leader: true}},
	}
	for i := range maps {
		m := wire.MapStatus{Map: protocol.MapID(i), Name: "default", Primary: "app1", Serving: true, InSync: []string{"app1", "app2"}}
		m.Failover = wire.FailoverStatus{
			Possible: true, Candidate: "app2", Loss: "nothing: app2 holds every acknowledged write", CrashFailoverMS: 15,
			HangFailoverMS: 550,
		}
		if i > 0 {
			m.Name = fmt.Sprint("map", i)
		}
		c.Maps = append(c.Maps, m)
	}
	for _, name := range []string{"app1", "app2"} {
		c.Nodes = append(c.Nodes, wire.NodeStatus{Name: name, State: protocol.StateStandby, HeartbeatAgeMS: 40, Monitors: 1})
	}
	c.Nodes[0].State = protocol.StatePrimary
	return c
}

func TestStatus_WarnsBeforeCertificateExpiry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := healthy(1)
		problems := func() []string { return NewStatus("m1", c, AllPermissions()).Problems }
		c.Monitors[0].Encryption = &wire.Encryption{Expires: time.Now().Add(14*24*time.Hour + time.Second)}
		c.Nodes[0].Encryption = &wire.Encryption{}
		require.Empty(t, problems())
		time.Sleep(time.Second)
		c.Nodes[1].Encryption = &wire.Encryption{Expires: time.Now().Add(-time.Second)}
		require.Equal(t, []string{
			"the --tls-cert of app2 expired on 2000-01-01 00:00 UTC. Clients without the secret reject it. Renew the file.",
			"the --tls-cert of m1 expires on 2000-01-15 00:00 UTC. Clients without the secret will then reject it. Renew the file.",
		}, problems())
	})
}

func TestStatus_Summary(t *testing.T) {
	dropStandby := func(c *wire.Cluster, i int) {
		c.Maps[i].InSync = c.Maps[i].InSync[:1]
		c.Maps[i].Failover = wire.FailoverStatus{
			Reason: protocol.Reason{
				Code:    protocol.ReasonOther,
				Summary: "no other replica is in sync: only app1 holds every acknowledged write",
			},
			Loss: "nothing as long as app1 returns with its disk",
		}
	}
	for name, test := range map[string]struct {
		maps    int
		change  func(c *wire.Cluster)
		health  webui.Health
		summary string
	}{
		"one map": {
			maps: 1, health: webui.Healthy,
			summary: "app1 serves map default. If it failed now, app2 would take over, and no acknowledged write would be lost.",
		},
		"several standbys": {
			maps: 1, health: webui.Healthy,
			change: func(c *wire.Cluster) { c.Maps[0].InSync = []string{"app1", "app2", "app3"} },
			summary: "app1 serves map default. If it failed now, app2 or another standby in sync would take over, " +
				"and no acknowledged write would be lost.",
		},
		"several maps": {
			maps: 3, health: webui.Healthy,
			summary: "app1 serves all maps. If it failed now, app2 would take over, and no acknowledged write would be lost.",
		},
		"several primaries": {
			maps: 3, health: webui.Healthy,
			change:  func(c *wire.Cluster) { c.Maps[1].Primary, c.Maps[1].Failover.Candidate = "app2", "app1" },
			summary: "All 3 maps are served. If the primary of any map failed now, another node would take over, and no acknowledged write would be lost.",
		},
		"replication factor 1": {
			maps: 1, health: webui.Warning,
			change: func(c *wire.Cluster) {
				dropStandby(c, 0)
				c.Settings.ReplicationFactor = 1
			},
			summary: "app1 serves map default, but no failover is possible for it now.",
		},
		"a spare is down": {
			maps: 1, health: webui.Warning,
			change: func(c *wire.Cluster) {
				c.Nodes = append(c.Nodes, wire.NodeStatus{Name: "app3", State: protocol.StateUnreachable, HeartbeatAgeMS: 5000})
			},
			summary: "app1 serves map default. If it failed now, app2 would take over, and no acknowledged write would be lost.",
		},
		"the standby is down": {
			maps: 1, health: webui.Warning,
			change: func(c *wire.Cluster) {
				dropStandby(c, 0)
				c.Nodes[1].State = protocol.StateUnreachable
			},
			summary: "app1 serves map default, but no failover is possible for it now.",
		},
		"some maps have no standby": {
			maps: 9, health: webui.Warning,
			change: func(c *wire.Cluster) {
				for i := range 7 {
					dropStandby(c, i)
				}
			},
			summary: "All 9 maps are served, but no failover is possible for 7 of them now.",
		},
		"a replica is missing": {
			maps: 2, health: webui.Warning,
			change: func(c *wire.Cluster) {
				c.Settings.ReplicationFactor = 3
			},
			summary: "app1 serves all maps, but replicas are missing for all of them.",
		},
		"no primary": {
			maps: 2, health: webui.Failure,
			change: func(c *wire.Cluster) {
				c.Maps[1].Serving, c.Maps[1].Failover = false, wire.FailoverStatus{Reason: protocol.Reason{Summary: "app1 is down"}}
			},
			summary: "1 of 2 maps has no serving primary.",
		},
		"too few replicas to write": {
			maps: 1, health: webui.Failure,
			change: func(c *wire.Cluster) {
				dropStandby(c, 0)
				c.Settings.MinReplicas = 2
			},
			summary: "Map default rejects writes.",
		},
		"the primary cannot be reached": {
			maps: 1, health: webui.Failure,
			change: func(c *wire.Cluster) {
				c.Maps[0].Serving, c.Maps[0].Failover = false, wire.FailoverStatus{Reason: protocol.Reason{Summary: "no other replica is in sync"}}
				c.Nodes[0].UnreachableReason = "app1 answers no new connections at host:1"
			},
			summary: "Map default has no serving primary.",
		},
		"before the first node": {
			maps: 1, health: webui.Failure,
			change: func(c *wire.Cluster) {
				c.Nodes = nil
				c.Maps[0] = wire.MapStatus{Name: "default", Failover: wire.FailoverStatus{Reason: protocol.Reason{Summary: "the map has no primary yet"}}}
			},
			summary: "No node has joined yet.",
		},
		"replacement for a lost monitor": {
			maps: 1, health: webui.Failure,
			change: func(c *wire.Cluster) {
				c.Nodes = nil
				c.Maps[0] = wire.MapStatus{Name: "default", Failover: wire.FailoverStatus{Reason: protocol.Reason{Summary: "app1 is foreign"}}}
				data := []protocol.MapReport{{Epoch: 3}}
				c.Rejected = []wire.NodeEvidence{
					{Name: "app1", Cluster: "lost", Maps: data, Rejection: protocol.Reason{Summary: "app1 is foreign"}},
					{Name: "app2", Cluster: "lost", Maps: data, Rejection: protocol.Reason{Summary: "app2 is foreign"}},
					{Name: "app3", Rejection: protocol.Reason{Summary: "app3 is too old"}},
				}
			},
			summary: "This monitor is new, and does not know the cluster whose data is on app1, app2.",
		},
		"foreign node while a map is in use": {
			maps: 1, health: webui.Warning,
			change: func(c *wire.Cluster) {
				c.Maps[0].Epoch = 1
				c.Rejected = []wire.NodeEvidence{{
					Name: "app9", Cluster: "other", Maps: []protocol.MapReport{{Epoch: 3}},
					Rejection: protocol.Reason{Summary: "app9 is foreign"},
				}}
			},
			summary: "app1 serves map default. If it failed now, app2 would take over, and no acknowledged write would be lost.",
		},
		"before the first map": {health: webui.Failure, summary: "There is no map yet."},
		"before the first leader": {
			health: webui.Failure, change: func(c *wire.Cluster) { c.Cluster = "" },
			summary: "The state of the cluster is unknown.",
		},
		"before all monitors have responded": {
			health: webui.Failure, change: func(c *wire.Cluster) {
				c.Cluster, c.NotJoinedReason = "", "monitor m0 is in no cluster yet: monitor m2 has not answered yet"
			},
			summary: "The state of the cluster is unknown.",
		},
		"a node and the only monitor on one machine": {
			maps: 1, health: webui.Warning,
			change: func(c *wire.Cluster) {
				c.Monitors[0].Address, c.Nodes[0].Address, c.Nodes[1].Address = "10.0.0.1:8080", "10.0.0.2:8081", "10.0.0.1:8081"
			},
			summary: "app1 serves map default. If it failed now, app2 would take over, and no acknowledged write would be lost.",
		},
		"a node and one monitor of three on one machine": {
			maps: 1, health: webui.Healthy,
			change: func(c *wire.Cluster) {
				c.Monitors = []wire.MonitorStatus{
					{Name: "m1", Address: "10.0.0.1:8080", Reachable: true},
					{Name: "m2", Address: "10.0.0.2:8080", Reachable: true},
					{Name: "m3", Address: "10.0.0.3:8080", Reachable: true},
				}
				c.Nodes[0].Address, c.Nodes[1].Address = "10.0.0.1:8081", "10.0.0.2:8081"
			},
			summary: "app1 serves map default. If it failed now, app2 would take over, and no acknowledged write would be lost.",
		},
		"a node and two monitors of three on one machine": {
			maps: 1, health: webui.Warning,
			change: func(c *wire.Cluster) {
				c.Monitors = []wire.MonitorStatus{
					{Name: "m1", Address: "[fd00::1]:8080", Reachable: true},
					{Name: "m2", Address: "[fd00::2]:8080", Reachable: true},
					{Name: "m3", Address: "[fd00::1]:8083", Reachable: true},
				}
				c.Nodes[0].Address, c.Nodes[1].Address = "[fd00::1]:8081", "[fd00::2]:8081"
			},
			summary: "app1 serves map default. If it failed now, app2 would take over, and no acknowledged write would be lost.",
		},
		"everything on loopback": {
			maps: 1, health: webui.Healthy,
			change: func(c *wire.Cluster) {
				c.Monitors[0].Address, c.Nodes[0].Address = "127.0.0.1:8080", "127.0.0.1:8081"
			},
			summary: "app1 serves map default. If it failed now, app2 would take over, and no acknowledged write would be lost.",
		},
		"a standby that does not catch up": {
			maps: 3, health: webui.Warning,
			change: func(c *wire.Cluster) {
				c.Nodes[1].Maps = []wire.NodeMapStatus{{Name: "default"}, {Name: "map1", Fault: "the disk is full"}}
				c.Nodes[0].Maps = []wire.NodeMapStatus{{Name: "map1", Fault: "one reason"}, {Name: "map2", Fault: "another"}}
			},
			summary: "app1 serves all maps. If it failed now, app2 would take over, and no acknowledged write would be lost.",
		},
		"a spare with a stray replica": {
			maps: 3, health: webui.Warning,
			change: func(c *wire.Cluster) {
				c.Nodes[0].Maps = []wire.NodeMapStatus{{Name: "default"}, {Name: "map1", State: protocol.StateSpare}}
			},
			summary: "app1 serves all maps. If it failed now, app2 would take over, and no acknowledged write would be lost.",
		},
		"several warnings": {
			maps: 1, health: webui.Warning,
			change: func(c *wire.Cluster) {
				c.Settings.Paused = true
				c.Nodes[1].Disk.Full, c.Nodes[1].Maintenance = true, true
				c.Nodes[0].PeerStatus = map[string]string{"app2": wire.PeerDown}
				c.Monitors = append(c.Monitors, wire.MonitorStatus{Name: "m2"})
				c.Rejected = []wire.NodeEvidence{{
					Name:      "app9",
					Rejection: protocol.Reason{Summary: "app9 belongs to another cluster"},
				}}
				c.Nodes[1].Monitors = 3
			},
			summary: "app1 serves map default. If it failed now, app2 would take over, and no acknowledged write would be lost.",
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := healthy(test.maps)
			if test.change != nil {
				test.change(&c)
			}
			v := NewStatus("m1", c, AllPermissions())
			require.Equal(t, test.summary, v.Summary)
			require.Equal(t, test.health, v.Health)
			require.Equal(t, test.health == webui.Healthy, len(v.Problems) == 0)

			require.Equal(t, test.health == webui.Healthy, len(v.Findings) == 0)
			for _, f := range v.Findings {
				require.Contains(t, strings.ToLower(strings.Join(v.Problems, "\n")), strings.ToLower(f.Summary))
			}
			text, err := json.Marshal(v)
			require.NoError(t, err)
			require.NotContains(t, string(text), "null", "scripts expect lists")
		})
	}
}

func TestStatus_ListsDeadNodeOnce(t *testing.T) {
	c := healthy(2)
	c.Nodes[1].State = protocol.StateUnreachable
	for i := range c.Maps {
		c.Maps[i].Members = c.Maps[i].InSync
		c.Maps[i].InSync = []string{"app1"}
		c.Maps[i].Failover = wire.FailoverStatus{}
	}
	require.Equal(t, []webui.Finding{{
		Health: webui.Warning, Summary: "app2 is down",
		Impact: "Writes have one replica, and failover is unavailable", NextStep: "Start app2",
	}}, NewStatus("m1", c, AllPermissions()).Findings)

	// A user who may not see the nodes gets the consequence instead.
	findings := NewStatus("m1", c, Permissions{Map: func(id protocol.MapID) bool { return id == 1 }}).Findings
	require.Len(t, findings, 1)
	require.Equal(t, "No failover is possible for map map1", findings[0].Summary)

	// A node's problem is as severe as its worst consequence.
	c.Nodes[0].State = protocol.StateUnreachable
	c.Maps[0].Serving = false
	require.Equal(t, []webui.Finding{
		{Health: webui.Failure, Summary: "app1 is down", Impact: "Reads and writes wait, and then fail", NextStep: "Start app1"},
		{Health: webui.Warning, Summary: "app2 is down", Impact: "Its replicas are unavailable", NextStep: "Start app2"},
	}, NewStatus("m1", c, AllPermissions()).Findings)
}

// Both maps lost their primary, but a second fault blocks the failover of one of them.
func TestStatus_ListsIndependentFault(t *testing.T) {
	c := healthy(2)
	c.Nodes[0].State = protocol.StateUnreachable
	for i := range c.Maps {
		c.Maps[i].Serving = false
		c.Maps[i].Failover = wire.FailoverStatus{}
	}
	const fault = "app2 has a stale data directory"

	for i := range c.Maps {
		c.Maps[i].Failover.Reason = protocol.Reason{Code: protocol.ReasonStaleDirectory, Summary: fault}
		text, err := json.Marshal(NewStatus("m1", c, AllPermissions()).Findings)
		require.NoError(t, err)
		require.Equal(t, 1, strings.Count(string(text), fault), "map %d: %s", i, text)
		c.Maps[i].Failover.Reason = protocol.Reason{}
	}
}

func TestStatus_PredictsNodeFailure(t *testing.T) {
	predictions := func(maps int, change func(c *wire.Cluster)) (all []string) {
		c := healthy(maps)
		c.Nodes = append(c.Nodes, wire.NodeStatus{Name: "app3", State: protocol.StateSpare})
		change(&c)
		for _, n := range NewStatus("m1", c, AllPermissions()).Nodes {
			all = append(all, n.FailureImpact)
		}
		return all
	}
	standby := "It is not the primary of any map. Writes to its maps would pause briefly, until it is removed from their in-sync sets."
	spare := "No request would wait: it has no in-sync replica."
	require.Equal(t, []string{
		"app2 would take over map default, and no acknowledged write would be lost.", standby, spare,
	}, predictions(1, func(*wire.Cluster) {}))
	require.Equal(t, []string{
		"Other nodes would take over 2 maps, and no acknowledged write would be lost. No node would take over map map2, and requests would wait: app2 is down.",
		standby, spare,
	}, predictions(3, func(c *wire.Cluster) {
		c.Maps[2].Failover = wire.FailoverStatus{Reason: protocol.Reason{Summary: "app2 is down"}}
	}))
}

// A user with permission for one map sees only that map, and no nodes.
func TestStatus_HidesOtherMapsFromMapUser(t *testing.T) {
	c := healthy(3)
	c.Settings.Paused = true
	singleMap := Permissions{Map: func(id protocol.MapID) bool { return id == 1 }}
	v := NewStatus("m1", c, singleMap)
	require.Equal(t, "app1 serves map map1. If it failed now, app2 would take over, and no acknowledged write would be lost.", v.Summary)
	require.Len(t, v.Maps, 1)
	require.Empty(t, v.Nodes)
	require.Empty(t, v.Monitors)
	require.Empty(t, v.Problems)
	require.False(t, v.CanAdminister)
	singleMap.Map = func(protocol.MapID) bool { return false }
	require.Equal(t, "There is no map that you may see.", NewStatus("m1", c, singleMap).Summary)
}

// A quota warning names a user, which a user with permission for only that map must not learn.
func TestStatus_HidesDedupQuotaFromMapUser(t *testing.T) {
	c := healthy(1)
	c.Nodes[0].Maps = []wire.NodeMapStatus{
		{Name: "default", DedupQuota: protocol.DedupQuota{User: "billing", Percent: 100, Keys: true}},
	}
	render := func(perms Permissions) string {
		text, err := json.Marshal(NewStatus("m1", c, perms))
		require.NoError(t, err)
		return string(text)
	}

	require.Contains(t, render(AllPermissions()), "billing")
	require.NotContains(t, render(Permissions{Map: func(protocol.MapID) bool { return true }}), "billing")
}

func TestStatus_ShowsUnwritablePrimaryToMapUser(t *testing.T) {
	c := healthy(2)
	c.Maps[1].Primary, c.Nodes[0].Disk.Full = "app2", true
	viewFor := func(own protocol.MapID) webui.View {
		return NewStatus("m1", c, Permissions{Map: func(id protocol.MapID) bool { return id == own }})
	}
	require.Equal(t, webui.Failure, viewFor(0).Health)
	require.Empty(t, viewFor(1).Problems)
}

func TestNewStatus_ShowsCapacityOfReadableMaps(t *testing.T) {
	c := wire.Cluster{Maps: []wire.MapStatus{
		{Map: 1, Name: "shop", Size: wire.MapSize{Capacity: wire.Capacity{Limit: 100, Used: 10}}},
		{Map: 2, Name: "payroll", Size: wire.MapSize{Capacity: wire.Capacity{Limit: 100, Used: 90}}},
	}}
	only := func(readable protocol.MapID) Permissions {
		return Permissions{Map: func(id protocol.MapID) bool { return id == readable }}
	}

	require.Equal(t, "map payroll", NewStatus("m1", c, AllPermissions()).Capacity.Scope)
	require.Equal(t, &webui.Capacity{Capacity: c.Maps[0].Size.Capacity, Scope: "map shop", Percent: 10, Health: webui.Healthy},
		NewStatus("m1", c, only(1)).Capacity)
	require.Nil(t, NewStatus("m1", c, only(3)).Capacity)

	// Caches yield to other data, so they cause no warning.
	for cached, want := range map[int64]webui.Health{4: webui.Warning, 5: webui.Healthy} {
		c.Maps[1].Size.Capacity.Cached = cached
		require.Equal(t, want, NewStatus("m1", c, only(2)).Capacity.Health)
	}
}

func TestStatus_ListsProxiesWithTheirHealth(t *testing.T) {
	c := healthy(1)
	c.Nodes[1].Proxies = []wire.ProxyStatus{
		{Name: "blog", State: wire.ProxyServing},
		{Name: "shop", State: wire.ProxyDisabled},
		{Name: "wiki", State: wire.ProxyUnchecked},
	}

	v := NewStatus("m1", c, AllPermissions())
	require.Empty(t, v.Nodes[0].Proxies)
	require.Equal(t, []webui.Proxy{
		{Name: "blog", State: wire.ProxyServing, Health: webui.Healthy},
		{Name: "shop", State: wire.ProxyDisabled, Health: webui.Failure},
		{Name: "wiki", State: wire.ProxyUnchecked},
	}, v.Nodes[1].Proxies)

	// A user who may not see nodes learns nothing about other applications.
	restricted, err := json.Marshal(NewStatus("m1", c, Permissions{Map: AllPermissions().Map}))
	require.NoError(t, err)
	require.NotRegexp(t, "blog|shop|wiki", string(restricted))
}

func TestStatus_ShowsProxiesOfReadableMaps(t *testing.T) {
	traffic := &wire.ProxyTraffic{Clients: 3}
	c := wire.Cluster{
		Maps: []wire.MapStatus{{Map: 1, Name: "blog"}, {Map: 2, Name: "shop"}},
		Proxies: []wire.ProxyActivity{
			{Map: "blog", Name: "blog", Node: "app1", State: wire.ProxyFailing, User: "blog.app1"},
			{Map: "shop", User: "worker", Host: "10.0.0.9", Traffic: traffic},
		},
	}

	want := []webui.MapProxy{{ProxyActivity: c.Proxies[0], Health: webui.Failure, Commands: proxyCommands(c.Proxies[0])}, {ProxyActivity: c.Proxies[1]}}
	require.Equal(t, want, NewStatus("m1", c, AllPermissions()).Proxies)

	onlyShop := Permissions{Map: func(id protocol.MapID) bool { return id == 2 }}
	want = []webui.MapProxy{{Map: "shop", Traffic: traffic}}
	require.Equal(t, want, NewStatus("m1", c, onlyShop).Proxies)
}
