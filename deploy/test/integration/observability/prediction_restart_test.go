package observability

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/health"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

// blockedPortDelay is long enough for every monitor to learn that new connections fail.
const blockedPortDelay = daemon.PortProbeInterval + 7*time.Second

// A firewall that blocks only new connections changes nothing until a restart. For each port and direction, every status
// must warn of it, both before and after that restart.
func TestPredictions_BlockedPort(t *testing.T) {
	t.Parallel()
	for layout, paths := range map[string][][2]string{
		"bucket": {{"app1", "app2"}, {"app1", "m2"}, {"app2", "app1"}, {"app2", "m1"}},
		"third machine": {
			{"app1", "app2"}, {"app2", "app1"}, {"app1", "m1"}, {"app2", "m1"}, {"m1", "app1"}, {"m1", "app2"},
		},
	} {
		for _, path := range paths {
			from, to := path[0], path[1]
			t.Run(fmt.Sprint(layout, "/", from, " to ", to), func(t *testing.T) {
				if layout != "bucket" || to != "m1" {
					testsize.FullOnly(t)
				}
				t.Parallel()

				framework.WithCluster(t, installations()[layout], func(_ *testing.T, c *framework.Cluster) {
					checkBlockedPort(c, from, to)
				})
			})
		}
	}
}

func checkBlockedPort(c *framework.Cluster, from, to string) {
	c.T.Cleanup(func() { crashAll(c) })
	c.AwaitNoProblem()
	port := "8081"
	if isMonitor(c, to) {
		port = "8080"
	}

	blockPort(c, from, to, true)
	time.Sleep(blockedPortDelay)
	all := currentPredictions(c)
	checkFindings(c, all)
	for _, p := range all {
		require.NotEqual(c.T, health.Healthy, p.health.ExitCode, "%v", p)
		require.Regexp(c.T, "(Open TCP|firewall blocks (its|their)) port "+port, p.health.Problems, "%v", p)
	}

	restarted := from
	if isMonitor(c, from) {
		restarted = to
	}
	reboot(c, restarted, time.Second)
	time.Sleep(blockedPortDelay)
	for _, p := range currentPredictions(c) {
		require.NotEqual(c.T, health.Healthy, p.health.ExitCode, "after the restart, %v", p)
	}

	blockPort(c, from, to, false)
	c.AwaitNoProblem()
}

// checkSurvivesRestart restarts a process of a cluster whose status is healthy, and requires that it recovers.
func checkSurvivesRestart(c *framework.Cluster, all []prediction, name string) {
	if slices.ContainsFunc(all, func(p prediction) bool { return !p.noProblems }) {
		return
	}

	framework.WhileDown(func(*framework.Cluster, string) {})(c, name)
	c.HTTP.Close()
	c.AwaitNoProblem()
	time.Sleep(framework.QuickSettleDelay)
}

// checkMixedSizes requires that no status is healthy if large writes keep failing while small ones succeed.
func (a *sessionApp) checkMixedSizes() {
	for range 3 {
		if a.writeValue(framework.HalfSegmentValue()) || !a.write() {
			return
		}
		time.Sleep(time.Second)
	}
	requireUnhealthy(a.Cluster)
}

// failLargeWrites fills all disks, but leaves the journals space for small writes.
func failLargeWrites(c *framework.Cluster, _ string) {
	c.Disks.FillAll()
	for i := 0; c.HTTP.Put(c.LoadTarget, fmt.Sprint("page-", i), framework.HalfSegmentValue()).Code() == ""; i++ {
		require.Less(c.T, i, 100, "the disks do not fill up")
	}
	c.Clients.MustPut("counter", "1")
}

// bootAlone stops all processes, and starts only the named monitor and one node.
func bootAlone(c *framework.Cluster, monitor string) {
	node := c.MapStatus().Primary
	everyNode(framework.CrashProcess)(c, "")
	everyMonitor(crashMonitor)(c, "")

	c.Monitors.Start(monitor)
	c.Nodes.Start(node)
}

// The handshake is small, so each new stream starts, and then stalls at its first records.
func TestStatus_ReportsStalledStream(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		if os.Getenv(framework.SecretVariable) != "" {
			t.Skip("a TLS handshake would already fail")
		}

		primary, standby := c.Roles()
		c.Net.SetLink(primary, standby, memnet.Link{MTU: 1300})
		c.Clients.MustPut("page", strings.Repeat("x", 10_000))
		time.Sleep(framework.SettleDelay)

		for range 50 {
			time.Sleep(130 * time.Millisecond)
			_, printed := currentFindings(c)
			require.Contains(t, printed, standby+" cannot replicate")
			require.Contains(t, printed, "the MTU")
			require.NotContains(t, printed, "catching up")
		}

		c.Net.SetLink(primary, standby, memnet.Link{})
		c.AwaitNoProblem()
	})
}

func TestStatus_ExplainsWhyStaleStandbyWaits(t *testing.T) {
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		primary, standby := c.Roles()
		c.Nodes.Crash(standby)
		c.Clients.MustPut("k", "only on the primary")
		c.Nodes.Crash(primary)
		c.Nodes.Start(standby)
		time.Sleep(framework.QuickSettleDelay)

		_, printed := currentFindings(c)
		require.Contains(t, printed, "Requests wait for "+primary+", because "+standby+" may lack acknowledged writes")
		require.Equal(t, 1, strings.Count(printed, "Next:"), printed)

		c.Nodes.Start(primary)
		c.AwaitNoProblem()
	})
}

// The status keeps reporting both disks, but either node can still store small writes, and so can take over.
func TestFullDisks_StillAllowSwitchover(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	framework.WithCluster(t, framework.TwoNodes(), func(t *testing.T, c *framework.Cluster) {
		failLargeWrites(c, "")
		time.Sleep(framework.SettleDelay)
		c.Clients.MustPut("counter", "2")
		time.Sleep(time.Second)
		require.Len(t, c.Findings(diagnose.DiskFull), 2)

		c.Admin.Switchover()
		c.Disks.FreeAll()
		c.AwaitNoProblem()
	})
}

func TestStatus_DistantNodesAreNotBlocked(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	o := framework.WithExpiry(5 * time.Second)
	o.Secret = true

	framework.WithCluster(t, o, func(t *testing.T, c *framework.Cluster) {
		c.Network.SetLink("app1", "app2", memnet.Link{Delay: 150 * time.Millisecond})
		time.Sleep(blockedPortDelay)
		require.Empty(t, c.Findings(diagnose.ConnectionsBlocked))
	})
}
