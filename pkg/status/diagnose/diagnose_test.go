package diagnose

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

var now = time.Date(2026, 3, 14, 0, 0, 0, 0, time.UTC)

// healthy returns a cluster with 30 maps, whose primary is app1 and whose standby is app2.
func healthy() wire.Cluster {
	c := wire.Cluster{
		Cluster: strings.Repeat("a", 32), Leader: "m1", Settings: protocol.DefaultSettings(),
		Monitors: []wire.MonitorStatus{{Name: "m1", Address: "10.0.0.3:1", Reachable: true}},
		Nodes: []wire.NodeStatus{
			{Name: "app1", UUID: "u1", Address: "10.0.0.1:2", State: protocol.StatePrimary},
			{Name: "app2", UUID: "u2", Address: "10.0.0.2:2", State: protocol.StateStandby},
		},
	}
	for i := range 30 {
		c.Maps = append(c.Maps, wire.MapStatus{
			Map: protocol.MapID(i), Name: fmt.Sprint("map", i), Epoch: 1, Primary: "app1", Serving: true,
			InSync: []string{"app1", "app2"}, Members: []string{"app1", "app2"},
			Failover: wire.FailoverStatus{Possible: true, Candidate: "app2"},
		})
	}
	return c
}

func loseStandby(c *wire.Cluster) {
	c.Nodes[1].State = protocol.StateUnreachable
	for i := range c.Maps {
		c.Maps[i].InSync, c.Maps[i].Failover = []string{"app1"}, wire.FailoverStatus{Reason: protocol.Reason{Summary: "app2 is down"}}
	}
}

func addWitness(c *wire.Cluster) {
	c.Monitors = []wire.MonitorStatus{
		{Name: "m1", Address: "10.0.0.1:1", Reachable: true},
		{Name: "m2", Address: "10.0.0.2:1", Reachable: true},
		{Name: "vote", Address: "https://s3.example.org/votes/shop", Reachable: true},
	}
}

// loseWitness turns c into the status of m1 after m2 has acquired the witness.
func loseWitness(c *wire.Cluster) {
	addWitness(c)
	c.Leader = ""
	c.Monitors[0].WitnessFault = "not listed"
	c.Monitors[1].Reachable = false
	c.Monitors[2].InSync = []string{"m2"}
}

// outline returns the merged codes, with ">" before each consequence.
func outline(findings Findings) string {
	var codes []string
	for _, f := range findings.Merged() {
		if f.Cause != nil {
			codes = append(codes, ">")
		}
		codes = append(codes, string(f.Code))
	}
	return strings.Join(codes, " ")
}

func TestCheck_ListsConsequencesUnderCause(t *testing.T) {
	for _, test := range []struct {
		outline, headline string
		change            func(*wire.Cluster)
	}{
		{"", "", addWitness},
		{"NODE_DOWN > FAILOVER_UNAVAILABLE", "app2 is down", loseStandby},
		{"NODE_DOWN > MAP_BELOW_MIN_REPLICAS", "app2 is down", func(c *wire.Cluster) {
			loseStandby(c)
			c.Settings.MinReplicas = 2
		}},
		{"DISK_FAILED > FAILOVER_UNAVAILABLE > NODE_DOWN", "app2 has a failed disk", func(c *wire.Cluster) {
			loseStandby(c)
			c.Nodes[1].Disk.Failure = "EIO"
		}},
		{"NODE_DATA_MISSING > FAILOVER_UNAVAILABLE", "app2 is running with an empty data directory", func(c *wire.Cluster) {
			loseStandby(c)
			c.Rejected = []wire.NodeEvidence{{
				Name: "app2", UUID: "new", Address: c.Nodes[1].Address,
				Rejection: protocol.Reason{Summary: "app2 is down"},
			}}
		}},
		{"DISK_FULL > PRIMARY_DISK_UNWRITABLE DISK_FULL", "app1 has a full disk and app2 has a full disk", func(c *wire.Cluster) {
			c.Nodes[0].Disk.Full, c.Nodes[1].Disk.Full = true, true
		}},
		{"FAILOVER_PAUSED > FAILOVER_UNAVAILABLE", "automatic failover is paused", pauseFailover},
		{"MAP_BELOW_MIN_REPLICAS FAILOVER_PAUSED", "", func(c *wire.Cluster) {
			c.Settings.Paused, c.Settings.MinReplicas = true, 3
		}},
		{"MONITORS_UNREACHABLE > MONITOR_DOWN > MONITOR_DOWN", "app1 cannot reach any monitor", func(c *wire.Cluster) {
			c.SourceNode, c.Leader = "app1", "" // The node's list does not include the witness.
			c.Monitors = []wire.MonitorStatus{{Name: "a", Address: "10.0.0.1:1"}, {Name: "b", Address: "10.0.0.2:1"}}
		}},
		{"WITNESS_UNUSABLE > MACHINE_CRITICAL", "monitor m2 cannot use the bucket", func(c *wire.Cluster) {
			addWitness(c)
			c.Monitors[1].WitnessFault = "timeout"
		}},
		{"MONITOR_DOWN > MACHINE_CRITICAL", "monitor m2 is down or unreachable", func(c *wire.Cluster) {
			addWitness(c)
			c.Monitors[1].Reachable = false
		}},
		{
			"MONITOR_PARTITIONED > MAP_UNAVAILABLE > NODE_DOWN > MONITOR_DOWN",
			"this machine is partitioned from m2, which holds the tiebreaker",
			func(c *wire.Cluster) {
				loseWitness(c)
				c.Nodes[1].State = protocol.StateUnreachable
				c.Maps[0].Serving = false
			},
		},
		{"MONITOR_PARTITIONED > MONITOR_DOWN", "monitor m1 is partitioned from m2, which holds the tiebreaker", loseWitness},
		{"NODE_DOWN > FAILOVER_UNAVAILABLE MONITOR_DOWN MONITOR_DOWN", "app2 is unreachable from here", func(c *wire.Cluster) {
			loseStandby(c)
			c.Leader = ""
			c.Monitors = append(c.Monitors, wire.MonitorStatus{Name: "m2"}, wire.MonitorStatus{Name: "m3"})
		}},
		{"MONITOR_HOOK_MISSING", "monitor m2 (10.0.0.2) has no hook for alerts, although m1 has one", func(c *wire.Cluster) {
			addWitness(c)
			c.Monitors[0].HasHook = true
		}},
		{"MONITOR_DOWN > MACHINE_CRITICAL", "monitor m2 is down or unreachable", func(c *wire.Cluster) {
			addWitness(c)
			c.Monitors[0].HasHook = true
			c.Monitors[1].Reachable = false
		}},
		{"", "", func(c *wire.Cluster) {
			addWitness(c)
			c.Monitors[0].HasHook = true
			c.Monitors[1].HasHook = true
		}},
		{"MAP_UNAVAILABLE > PROXY_DOWN", "", func(c *wire.Cluster) {
			c.Maps[0].Serving = false
			c.Nodes[1].Proxies = []wire.ProxyStatus{{Name: "a", State: wire.ProxyFailing}, {Name: "b", State: wire.ProxyUnchecked}}
		}},
		{"MONITOR_COLOCATED", "app1 and m1 are on the same machine", func(c *wire.Cluster) { c.Monitors[0].Address = "10.0.0.1:1" }},
		{"NODE_REJECTED", "the monitors reject app9 at h:1", func(c *wire.Cluster) { c.Rejected = []wire.NodeEvidence{{Name: "app9", Address: "h:1"}} }},
		{"STRAY_REPLICA", "app2 is a spare, but keeps its replica of map a", func(c *wire.Cluster) {
			c.Nodes[1].Maps = []wire.NodeMapStatus{{Name: "a", State: protocol.StateSpare}}
		}},
		{"REPLICATION_FAILING > NODE_NOT_READY", "app2 cannot replicate map a", func(c *wire.Cluster) {
			c.Nodes[1].State, c.Nodes[1].Maps = protocol.StateCatchingUp, []wire.NodeMapStatus{{Name: "a", Fault: "timeout"}}
		}},
		{"", "", func(c *wire.Cluster) { c.LastBackup = now.Add(-maxBackupAge) }},
		{"BACKUP_OVERDUE", "there was no complete backup for more than two days", func(c *wire.Cluster) {
			c.LastBackup = now.Add(-maxBackupAge - 1)
		}},
		{"MAP_DEGRADED", "", func(c *wire.Cluster) { c.Settings.ReplicationFactor = 3 }},
	} {
		c := healthy()
		test.change(&c)
		findings := Check(c, now)
		require.Equal(t, test.outline, outline(findings))
		require.Equal(t, test.headline, findings.Headline())
	}
}

func TestCheck_MemoryNearLimit(t *testing.T) {
	c := healthy()
	c.Nodes[0].Memory.MemoryLimits = wire.MemoryLimits{Total: 1 << 30, Maps: 100 << 20}
	problem := func(size int64) string {
		c.Maps[0].Size.Bytes = size
		return strings.Join(Check(c, now).WithCode(MemoryNearLimit).Problems(), "")
	}
	require.Empty(t, problem(85<<20))
	require.Contains(t, problem(85<<20+1), "Writes that would exceed the limit are rejected")
	require.NotContains(t, problem(100<<20+protocol.MemoryReserve), "It may run out of memory")
	require.Contains(t, problem(100<<20+protocol.MemoryReserve+1), "It may run out of memory")
	c.Nodes[0].Async = true
	require.Contains(t, problem(90<<20), "No write is rejected")
}

func TestCheck_DedupQuotaNearLimit(t *testing.T) {
	c := healthy()
	problems := func() string { return strings.Join(Check(c, now).WithCode(DedupQuotaNearLimit).Problems(), "") }
	require.Empty(t, problems())

	c.Nodes[0].Maps = []wire.NodeMapStatus{
		{Name: "a", DedupQuota: protocol.DedupQuota{User: "cron", Percent: 80}},
		{Name: "b", DedupQuota: protocol.DedupQuota{User: "shop", Percent: 100, Keys: true}},
		{Name: "c", DedupQuota: protocol.DedupQuota{User: "shop", Percent: 90, Keys: true}},
	}
	require.Contains(t, problems(), "user shop has used 100% of its quota for idempotency keys in maps b, c")

	c.Nodes[0].Maps = c.Nodes[0].Maps[:1]
	require.Contains(t, problems(), "user cron has used 80% of its quota for cached responses in map a")

	c.Nodes[0].State = protocol.StateUnreachable
	require.Empty(t, problems(), "the report is stale")
}

func TestCheck_PauseDoesNotHideStaleRegistry(t *testing.T) {
	c := healthy()
	c.Settings.Paused = true
	c.Maps[0].Failover = wire.FailoverStatus{Reason: protocol.Reason{Code: protocol.ReasonStaleRegistry}}

	require.Equal(t, "REGISTRY_STALE > FAILOVER_UNAVAILABLE FAILOVER_PAUSED", outline(Check(c, now)))
}

func TestCheck_MemoryNearLimitExcludesCaches(t *testing.T) {
	c := healthy()
	c.Nodes[0].Memory.Maps = 100
	isReported := func(used, cached int64) bool {
		c.Maps[0].Size.Bytes = used
		c.Nodes[0].Memory.Cached = cached
		return len(Check(c, now).WithCode(MemoryNearLimit).Problems()) > 0
	}

	require.False(t, isReported(96, 12))
	require.False(t, isReported(96, 11))
	require.True(t, isReported(96, 10))
	require.True(t, isReported(101, 50), "the cache has not yielded")

	c.Nodes[0].Async = true
	require.True(t, isReported(96, 50), "caches do not yield to an asynchronous standby")
}

func TestCheck_NamesReplacementGuideAfterLongSilence(t *testing.T) {
	const unknownAge = -1 // The monitor has restarted since the node's last heartbeat.
	restart := maxRestartTime.Milliseconds()

	for ageMS, want := range map[int64]bool{restart: false, restart + 1: true, unknownAge: true} {
		c := healthy()
		loseStandby(&c)
		c.Nodes[1].HeartbeatAgeMS = ageMS

		// Alerts omit a finding's detail, so the guide belongs in the next step.
		step := Check(c, now).WithCode(NodeDown)[0].NextStep
		require.Equal(t, want, strings.Contains(step, "disaster-recovery.md"), "%d ms: %s", ageMS, step)
	}
}

// With two machines, a lost node takes its monitor with it, and both share one next step.
func TestCheck_NamesReplacementGuideForLostMachine(t *testing.T) {
	restart := maxRestartTime.Milliseconds()

	for ageMS, want := range map[int64]string{
		restart:     "Start the machine 10.0.0.2, or all its services",
		restart + 1: "Start the machine 10.0.0.2, or if lost, see /usr/share/understudy/docs/disaster-recovery.md",
	} {
		c := healthy()
		addWitness(&c)
		loseStandby(&c)
		c.Monitors[1].Reachable = false
		c.Nodes[1].HeartbeatAgeMS = ageMS

		roots := Check(c, now).RootCauses()
		require.Len(t, roots, 1)
		require.Equal(t, want, roots[0].NextStep)
		require.Equal(t, "systemctl start understudy-monitor understudy-node", roots[0].Command)
	}
}

func TestCheck_IsolatedNodeDoesNotSuggestReplacingPeer(t *testing.T) {
	c := healthy()
	loseStandby(&c)
	c.SourceNode = "app1"
	c.Nodes[1].HeartbeatAgeMS = -1

	problem := strings.Join(Check(c, now).WithCode(NodeDown).Problems(), "")
	require.Contains(t, problem, "app2 is unresponsive")
	require.NotContains(t, problem, "disaster-recovery.md")
}
