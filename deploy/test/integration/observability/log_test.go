package observability

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

func TestLog_NoWarningOnCleanStartAndStop(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	run := framework.SampledRunner(t)
	for _, o := range []framework.Options{{Nodes: 1}, {Nodes: 2}, {Nodes: 3, Replicas: 2, Secret: true}, {Nodes: 2, Monitors: 3, Secret: true}} {
		for _, first := range []string{"monitors", "nodes"} {
			run(fmt.Sprintf("%d nodes, %d monitors, %s first", o.Nodes, max(1, o.Monitors), first), func(t *testing.T) {
				framework.WithLogs(t, o, func(c *framework.Cluster, logs *framework.LogBuffer) {
					order := append(c.Monitors.Names(), c.Nodes.Names()...)
					if first == "nodes" {
						slices.Reverse(order)
					}
					for _, uptime := range []time.Duration{2 * daemon.FaultWarnDelay, time.Second} { // first with empty disks, then with data
						c.RunStaggered(order, c.Monitors.Start, c.Nodes.Start)
						c.WaitReplicas()
						time.Sleep(uptime)
						c.RunStaggered(order, c.Monitors.Stop, c.Nodes.Stop)
					}
					require.Empty(c.T, logs.Matching(framework.WarningPattern))
				})
			})
		}
	}
}

func TestLog_NoWarningWhenAsyncStandbyStops(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithLogs(t, framework.TwoNodes(), func(c *framework.Cluster, logs *framework.LogBuffer) {
		c.StartAll()
		c.Nodes.AddAsyncStandby(framework.AsyncName, memnet.Link{Delay: 150 * time.Millisecond})
		c.WaitAsyncCaughtUp(framework.AsyncName)
		c.Nodes.Stop(framework.AsyncName)
		time.Sleep(time.Second)
		require.Empty(c.T, logs.Matching(framework.WarningPattern))
	})
}

func TestLog_WarnsIfProcessStaysDown(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithLogs(t, framework.Options{Nodes: 2, Monitors: 3}, func(c *framework.Cluster, logs *framework.LogBuffer) {
		c.StartAll()
		stopped := c.Monitors.Followers()[0]
		primary, _ := c.Roles()
		c.Nodes.Stop(primary)
		c.Monitors.Stop(stopped)
		time.Sleep(daemon.FaultWarnDelay - time.Second)
		require.Empty(c.T, logs.Matching(framework.WarningPattern))
		time.Sleep(3 * daemon.FaultWarnDelay)
		warnings := strings.Join(logs.Matching(framework.WarningPattern), "")
		require.Regexp(c.T, `WRN cluster is unhealthy summary=.*no failover is possible.*`+primary+` is down.*`+stopped, warnings)
		require.Regexp(c.T, `WRN heartbeat failed .*monitor=`+stopped, warnings)
		require.Len(c.T, logs.Matching(framework.WarningPattern), 2, "each warning should be logged once")

		healthyLines := logs.Count("cluster is healthy")
		c.RunStaggered([]string{primary, stopped}, c.Monitors.Start, c.Nodes.Start)
		c.Eventually("the recovery is logged", func() bool { return logs.Count("cluster is healthy") > healthyLines })
	})
}

func TestLog_SummarizesFailoverInOneLine(t *testing.T) {
	t.Parallel()
	framework.WithLogs(t, framework.TwoNodes(), func(c *framework.Cluster, logs *framework.LogBuffer) {
		c.StartAll()
		primary, standby := c.Roles()
		c.Nodes.PowerOff(primary)
		var elapsed int64
		c.Eventually("the history records the failover", func() bool {
			for _, e := range c.Monitors.History() {
				elapsed = max(elapsed, registry.DurationMS(e.TimelineMS))
			}
			return elapsed > 0
		})
		lines := logs.Matching(regexp.MustCompile("failover complete"))
		require.Len(c.T, lines, 1)
		require.Regexp(c.T, fmt.Sprintf(`INF failover complete summary="%[2]s took over from %[1]s in %[3]d ms \(primary-down.*\): began at [\d:.]+Z, `+
			`suspected after \d+ ms, declared failed after \d+ ms, %[2]s promoted after \d+ ms, serving after %[3]d ms" .* duration_ms=%[3]d `, primary,
			standby, elapsed), lines[0])
		require.Equal(c.T, 1, logs.Count("WRN primary down, failing over"))

		c.Nodes.Crash(standby)
		c.Eventually("the outage is immediately logged as an error", func() bool { return logs.Count("ERR failover blocked") == 1 })
	})
}

// Both nodes keep sending heartbeats, and the cluster recovers within 10 s.
func TestLog_WarnsOnBriefStandbyLoss(t *testing.T) {
	t.Parallel()
	framework.WithLogs(t, framework.TwoNodes(), func(c *framework.Cluster, logs *framework.LogBuffer) {
		c.StartAll()
		primary, standby := c.Roles()
		c.Net.CutBoth(primary, standby)
		c.Clients.TimedPut("/v1/kv/k", "v")
		c.Net.HealBoth(primary, standby)
		c.WaitReplicas()
		require.Regexp(c.T, `WRN standby removed from the in-sync set .*reason=overdue standby=`+standby, logs.Matching(framework.WarningPattern))
	})
}

// A monitor that has never heard from the primary initially assumes that the cluster is still starting.
func TestLog_ReportsPersistentOutageAsError(t *testing.T) {
	t.Parallel()
	framework.WithLogs(t, framework.Options{Nodes: 1}, func(c *framework.Cluster, logs *framework.LogBuffer) {
		c.StartAll()
		primary := c.Nodes.Names()[0]
		c.Monitors.CrashFirst()
		c.Nodes.Crash(primary)
		c.Monitors.StartFirst()
		time.Sleep(2 * daemon.FaultWarnDelay)
		require.Regexp(c.T, `ERR cluster is unhealthy summary="Map default has no serving primary.*Start `+primary, logs.Matching(framework.WarningPattern))
	})
}

// A follower can receive a new node's first records in a heartbeat before it learns that the node is registered.
func TestLog_LaggingFollowerDoesNotWarn(t *testing.T) {
	framework.SkipInShortSuite(t)
	framework.WithLogs(t, framework.Options{Nodes: 2, Monitors: 3}, func(c *framework.Cluster, logs *framework.LogBuffer) {
		c.RunStaggered(append(c.Monitors.Names(), "app1"), c.Monitors.Start, c.Nodes.Start)
		c.Net.SetLink(c.Monitors.Leader(), c.Monitors.Followers()[0], memnet.Link{Delay: time.Millisecond})

		c.Nodes.Start("app2")
		c.WaitReplicas()
		time.Sleep(time.Second)

		require.Empty(c.T, logs.Matching(framework.WarningPattern))
	})
}
