package failover

import (
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/deploy/test/integration/framework"
	monitor "understudy.example/monitor/server"
	"understudy.example/monitor/witness"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/fakebucket"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// awaitWitnessFault waits until the named monitor reports a witness fault of its own that contains text.
func awaitWitnessFault(c *framework.Cluster, name, text string) {
	c.T.Helper()
	c.Eventually(name+" reports: "+text, func() bool {
		time.Sleep(200 * time.Millisecond)
		return slices.ContainsFunc(c.HTTP.ClusterAt(framework.MonitorAt(name)).Monitors, func(m wire.MonitorStatus) bool {
			return m.Name == name && strings.Contains(m.WitnessFault, text)
		})
	})
}

func addWitness(c *framework.Cluster) framework.Response {
	return c.Admin.SendToLeader(http.MethodPost, wire.PathMonitors, fmt.Sprintf(`{"name":%q,"address":%q}`, framework.WitnessName, framework.BucketURL))
}

// addVoter starts a monitor with an empty data directory and adds it to the cluster.
func addVoter(c *framework.Cluster, name string) {
	c.T.Helper()
	c.Monitors.Wipe(name)
	c.Monitors.Start(name)
	c.Eventually(name+" responds", func() bool { return len(c.HTTP.ClusterAt(framework.MonitorAt(name)).Monitors) > 0 })
	resp := c.Admin.SendToLeader(http.MethodPost, wire.PathMonitors, c.Admin.AddMonitorBody(name))
	require.Empty(c.T, resp.Code(), "%s", resp.Body)
	c.Monitors.WaitReady(name)
}

// removeVoter removes a monitor or the witness from the cluster.
func removeVoter(c *framework.Cluster, name string) {
	c.T.Helper()
	c.Eventually("a leader is elected", func() bool { return c.Monitors.Leader() != "" })
	resp := c.Admin.SendToLeader(http.MethodDelete, wire.PathMonitors+"/"+name, "")
	require.Empty(c.T, resp.Code(), "%s", resp.Body)
}

func TestWitness_IdleClusterSendsFewRequests(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	framework.WithLogs(t, framework.TwoMachines(), func(c *framework.Cluster, logs *framework.LogBuffer) {
		c.StartAll()
		c.Machines.WaitWitnessHealthy()
		time.Sleep(90 * time.Second) // The next minute contains one generation increment and one probe.
		reads, writes := c.Bucket.Requests()
		lines, steps := logs.Count(""), c.Nodes.ByName["app1"].Mem.Steps()
		for _, d := range c.LogDisks {
			d.Writes.Store(0)
		}
		time.Sleep(time.Minute)
		readsNow, writesNow := c.Bucket.Requests()
		// The read for a release replaces a periodic read unless it immediately follows one. The follower's probe adds
		// one read and one write.
		require.Contains(c.T, []int{13, 14}, readsNow-reads, "reads")
		require.Equal(c.T, 2, writesNow-writes, "writes")
		require.Equal(c.T, generationSteps+rehearsalSteps, c.Nodes.ByName["app1"].Mem.Steps()-steps, "writes and syncs of a node")
		for name, d := range c.LogDisks {
			require.EqualValues(c.T, 2, d.Writes.Load(), "Raft log writes of %s, as with three monitors", name)
		}
		require.Equal(c.T, lines, logs.Count(""), "log lines")

		for _, m := range framework.BothMachines() {
			c.Machines.Reboot(m, time.Second)
			c.Machines.WaitWitnessHealthy()
		}
		time.Sleep(daemon.FaultWarnDelay)
		c.RunStaggered([]string{"app1", "m1", "app2", "m2"}, c.Monitors.Stop, c.Nodes.Stop)
		require.Empty(c.T, logs.Matching(framework.WarningPattern))
	})
}

// Each reboot starts as soon as both processes on the other machine are ready.
func TestWitness_RollingReboot(t *testing.T) {
	t.Parallel()
	for name, unreachable := range map[string][]framework.Machine{"with the bucket": nil, "without it": framework.BothMachines()} {
		t.Run(name, func(t *testing.T) {
			onTwoMachines(t, framework.TwoMachines(), func(t *testing.T, c *framework.Cluster) {
				m := c.Machines.PlacePrimary(true)
				c.Machines.PartitionFromBucket(unreachable...)
				for _, down := range []time.Duration{5 * time.Second, 0, time.Second} {
					l := c.Clients.StartLoadAt(m.Other())
					c.Machines.Reboot(m, down)
					c.Eventually(m.Name+" is ready", func() bool {
						return c.Monitors.Ready(m.Monitor) && c.HTTP.Send(http.MethodGet, framework.NodeAt(m.Node)+"/readyz", "").Code() == ""
					})
					if unreachable == nil {
						require.Len(t, c.Machines.WitnessInSyncNames(), 2)
					}
					l.Cancel()
					defer func() { require.Less(t, l.RequireNoFailure(t), 250*time.Millisecond) }()
					m = m.Other()
				}
				c.Verify()
			})
		})
	}
}

// The test uses 1,000 maps if RunsVariable is set. Computation takes no virtual time; see
// TestManyMaps_FailOverTogether.
func TestWitness_ManyMapsSurvivePowerLoss(t *testing.T) {
	t.Parallel()
	count := 40
	if os.Getenv(framework.RunsVariable) != "" {
		count = 1000
	}
	onTwoMachines(t, framework.TwoMachines(), func(t *testing.T, c *framework.Cluster) {
		c.Admin.CreateMaps(count)
		lost := framework.MachineHosting(c.Monitors.Leader())
		c.LoadTarget = framework.MonitorAt(lost.Other().Monitor)
		writers, stop := c.Clients.StartWriters("m0", "m1", fmt.Sprint("m", count-2))
		defer stop()
		time.Sleep(50 * time.Millisecond)
		start := time.Now()
		c.Machines.PowerOff(lost)
		time.Sleep(50 * time.Millisecond)
		stop()
		time.Sleep(time.Until(start.Add(maxPowerLossPause)))
		all := c.HTTP.ClusterAt(c.LoadTarget).Maps
		require.Len(t, all, count)
		for _, m := range all {
			require.True(t, m.Serving && slices.Equal(m.InSync, []string{lost.Other().Node}), "%+v", m)
		}
		for _, w := range writers {
			require.Empty(t, w.Failed)
			t.Logf("map %s paused for %s", w.Name, time.Duration(w.MaxLatency.Load()))
			require.Less(t, time.Duration(w.MaxLatency.Load()), maxPowerLossPause)
		}
	})
}

// The bucket is configured with -peers, so there is no admin request that could reject it.
func TestWitness_UnusableIfBucketTestFails(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for flaw, faults := range map[string]fakebucket.Faults{
		"If-Match":   {Delay: framework.BucketDelay, IgnoreConditions: true},
		"two writes": {Delay: framework.BucketDelay, CheckBeforeBody: true},
	} {
		dir := t.TempDir()
		synctest.Test(t, func(t *testing.T) {
			c := framework.NewCluster(t, dir, framework.TwoMachines())
			c.LoadInterval = 100 * time.Millisecond
			c.Bucket.SetFaults(faults)
			c.StartAll()
			for _, name := range c.Monitors.Names() {
				awaitWitnessFault(c, name, flaw)
			}
			c.Clients.MustPut("before", "v")
			require.Empty(t, c.Machines.WitnessInSyncNames())
			c.Bucket.SetFaults(fakebucket.Faults{Delay: framework.BucketDelay})
			c.Machines.WaitWitnessHealthy()

			// The object store becomes faulty, which the self-test detects on the next start. The object still lists
			// both monitors.
			c.Bucket.SetFaults(faults)
			m := framework.MachineHosting(c.Monitors.Followers()[0])
			c.Monitors.Crash(m.Monitor)
			c.Monitors.Start(m.Monitor)
			awaitWitnessFault(c, m.Monitor, flaw)
			timeUntil(c, "the witness object lists both monitors", func() bool { return len(c.Machines.WitnessInSyncNames()) == 2 })
			l := c.Clients.StartLoadAt(m)
			c.Machines.PowerOff(m.Other())
			requireBlocked(c, l, acquireTimeout)
			c.Bucket.SetFaults(fakebucket.Faults{Delay: framework.BucketDelay})
			timeUntilServed(c, l)
			l.Stop()
			c.LoadTarget = framework.MonitorAt(m.Monitor)
			c.CheckServed()
		})
	}
}

// The only monitor shares the machine of app1. It restarts with the access key, and the other machine gets a monitor.
func TestWitness_MigratesFromColocatedMonitor(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		c := framework.NewCluster(t, dir, framework.Options{Nodes: 2, Monitors: 2})
		c.Machines.AddBucketStore()
		c.LoadInterval = 100 * time.Millisecond

		c.Opts.Monitor = func(o *monitor.Options) {
			o.Peers = nil
			o.Bucket = monitor.Bucket{}
		}
		c.Opts.Node = func(_ string, o *appnode.Options) { o.Monitors = []string{framework.MonitorAt("m1")} }
		c.RunStaggered(append([]string{"m1"}, c.Nodes.Names()...), c.Monitors.Start, c.Nodes.Start)
		c.WaitReplicas()
		c.Opts.Monitor, c.Opts.Node = nil, nil

		l := c.Clients.StartLoadThrough(framework.NodeAt("app1"), framework.NodeAt("app2"))
		addVoter(c, "m2")
		c.Monitors.Stop("m1")
		c.Monitors.Start("m1")
		c.Monitors.WaitReady("m1")

		resp := addWitness(c)
		require.Empty(t, resp.Code(), "%s", resp.Body)
		c.Machines.WaitWitnessHealthy()
		l.RequireNoFailure(t)

		requireSurvives(c, c.Machines.PlacePrimary(true))
		startAllAndVerify(c)
	})
}

// The nodes' flags list the original monitors throughout.
func TestWitness_MigratesFromThirdMonitorAndBack(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	const third = "m3"
	for name, added := range map[string][]string{"one monitor": {"m1", "m2"}, "three monitors": nil} {
		t.Run(name, func(t *testing.T) {
			dir := t.TempDir()
			synctest.Test(t, func(t *testing.T) {
				c := framework.NewCluster(t, dir, framework.Options{Nodes: 2, Monitors: 3})
				c.Machines.AddBucketStore()
				c.LoadInterval = 100 * time.Millisecond
				if added != nil {
					c.Opts.Monitor = func(o *monitor.Options) { o.Peers = nil }
					c.Opts.Node = func(_ string, o *appnode.Options) { o.Monitors = []string{framework.MonitorAt(third)} }
					c.RunStaggered(append([]string{third}, c.Nodes.Names()...), c.Monitors.Start, c.Nodes.Start)
					c.WaitReplicas()
					c.Opts.Monitor, c.Opts.Node = nil, nil
				} else {
					c.StartAll()
				}
				c.Network.SetLANLatency()
				l := c.Clients.StartLoadThrough(framework.NodeAt("app1"), framework.NodeAt("app2"))
				for _, name := range added {
					addVoter(c, name)
				}
				removeVoter(c, third)
				c.Monitors.Stop(third)
				c.HTTP.Monitors = c.HTTP.Monitors[:2]
				c.Eventually("a leader is elected", func() bool { return c.Monitors.Leader() != "" })
				c.Bucket.SetFaults(fakebucket.Faults{Delay: framework.BucketDelay, CheckBeforeBody: true})
				require.ErrorContains(t, addWitness(c).Failure(), "two writes")
				require.Len(t, c.HTTP.Cluster().Monitors, 2)
				c.Bucket.SetFaults(fakebucket.Faults{Delay: framework.BucketDelay})
				resp := addWitness(c)
				require.Empty(t, resp.Code(), "%s", resp.Body)
				require.Equal(t, []string{"m1", "m2"}, c.Machines.WitnessInSyncNames())
				c.Machines.WaitWitnessHealthy()
				require.Less(t, l.RequireNoFailure(t), 50*time.Millisecond)
				requireSurvives(c, c.Machines.PlacePrimary(true))
				startAllAndVerify(c)

				l = c.Clients.StartLoadThrough(framework.NodeAt("app1"), framework.NodeAt("app2"))
				removeVoter(c, framework.WitnessName)
				c.HTTP.Monitors = append(c.HTTP.Monitors, framework.MonitorAt(third))
				addVoter(c, third)
				for _, name := range added {
					removeVoter(c, name)
					c.Monitors.Stop(name)
				}
				reads, writes := c.Bucket.Requests()
				time.Sleep(time.Second)
				require.Less(t, l.RequireNoFailure(t), 50*time.Millisecond)
				c.LoadTarget = framework.MonitorAt(third)
				primary, standby := c.Roles()
				c.Machines.PowerOff(framework.MachineHosting(primary))
				c.WaitInSync(standby)
				c.CheckServed()
				readsNow, writesNow := c.Bucket.Requests()
				require.Equal(t, reads+writes, readsNow+writesNow, "requests to the removed bucket")
			})
		})
	}
}

func TestWitness_ReplacesDeadMonitor(t *testing.T) {
	t.Parallel()
	onTwoMachines(t, framework.TwoMachines(), func(t *testing.T, c *framework.Cluster) {
		dead := c.Machines.PlacePrimary(true)
		survivor := dead.Other()
		require.Equal(t, problem.BadRequest, c.Admin.SendToLeader(http.MethodDelete, wire.PathMonitors+"/"+survivor.Monitor, "").Code())
		requireSurvives(c, dead)
		removeVoter(c, dead.Monitor)
		c.Machines.Reboot(survivor, time.Second)
		c.Monitors.WaitReady(survivor.Monitor)
		l := c.Clients.StartLoadAt(survivor)
		addVoter(c, dead.Monitor)
		c.Nodes.Start(dead.Node)
		c.Machines.WaitWitnessHealthy()
		l.RequireNoFailure(t)
		requireSurvives(c, survivor)
		c.CheckServed()
	})
}

// The fake object store accepts only one access key, so the test rotates to a revoked key and then back to the valid
// one.
func TestWitness_RotatesAccessKeyWithoutRestart(t *testing.T) {
	t.Parallel()
	onTwoMachines(t, framework.TwoMachines(), func(t *testing.T, c *framework.Cluster) {
		const secret = "revokedsecret"
		lost := c.Machines.PlacePrimary(true)
		for _, name := range c.Monitors.Names() {
			c.Machines.SetBucketKey(name, "REVOKED\n"+secret+"\n")
		}
		for _, name := range c.Monitors.Names() {
			awaitWitnessFault(c, name, "cannot reach the bucket")
		}
		c.Clients.MustPut("meanwhile", "v")
		require.NotContains(t, fmt.Sprint(c.HTTP.Cluster()), secret)
		for _, name := range c.Monitors.Names() {
			c.Machines.SetBucketKey(name, fakebucket.Key)
		}
		start := time.Now()
		c.Machines.WaitWitnessHealthy()
		require.Less(t, time.Since(start), 2*witness.Timeout)
		requireSurvives(c, lost)
		require.Zero(t, c.Logs.Count(secret))
	})
}
