package integration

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
	monitor "understudy.example/monitor/server"
	"understudy.example/monitor/witness"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/fakebucket"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
)

// awaitWitnessFault waits until the named monitor reports a witness fault of its own that contains text.
func awaitWitnessFault(c *cluster, name, text string) {
	c.t.Helper()
	c.eventually(name+" reports: "+text, func() bool {
		time.Sleep(200 * time.Millisecond)
		return slices.ContainsFunc(c.http.clusterAt(monitorAt(name)).Monitors, func(m wire.MonitorStatus) bool {
			return m.Name == name && strings.Contains(m.WitnessFault, text)
		})
	})
}

func addWitness(c *cluster) response {
	return adminAtLeader(c, http.MethodPost, wire.PathMonitors, fmt.Sprintf(`{"name":%q,"address":%q}`, witnessName, bucketURL))
}

// addVoter starts a monitor with an empty data directory and adds it to the cluster.
func addVoter(c *cluster, name string) {
	c.t.Helper()
	c.wipeMonitor(name)
	c.startMonitor(name)
	c.eventually(name+" responds", func() bool { return len(c.http.clusterAt(monitorAt(name)).Monitors) > 0 })
	resp := adminAtLeader(c, http.MethodPost, wire.PathMonitors, c.addMonitorBody(name))
	require.Empty(c.t, resp.code(), "%s", resp.body)
	c.waitReady(name)
}

// removeVoter removes a monitor or the witness from the cluster.
func removeVoter(c *cluster, name string) {
	c.t.Helper()
	c.eventually("a leader is elected", func() bool { return c.leader() != "" })
	resp := adminAtLeader(c, http.MethodDelete, wire.PathMonitors+"/"+name, "")
	require.Empty(c.t, resp.code(), "%s", resp.body)
}

func TestWitness_IdleClusterSendsFewRequests(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	withLogs(t, twoMachines(), func(c *cluster, logs *logBuffer) {
		c.startAll()
		c.waitWitnessHealthy()
		time.Sleep(90 * time.Second) // The next minute contains one generation increment and one probe.
		reads, writes := c.bucket.Requests()
		lines, steps := logs.count(""), c.nodes["app1"].mem.Steps()
		for _, d := range c.logDisks {
			d.writes.Store(0)
		}
		time.Sleep(time.Minute)
		readsNow, writesNow := c.bucket.Requests()
		// The read for a release replaces a periodic read unless it immediately follows one. The follower's probe adds
		// one read and one write.
		require.Contains(c.t, []int{13, 14}, readsNow-reads, "reads")
		require.Equal(c.t, 2, writesNow-writes, "writes")
		require.Equal(c.t, 2, c.nodes["app1"].mem.Steps()-steps, "writes and syncs of a node")
		for name, d := range c.logDisks {
			require.EqualValues(c.t, 2, d.writes.Load(), "Raft log writes of %s, as with three monitors", name)
		}
		require.Equal(c.t, lines, logs.count(""), "log lines")

		for _, m := range bothMachines() {
			c.rebootMachine(m, time.Second)
			c.waitWitnessHealthy()
		}
		time.Sleep(daemon.FaultWarnDelay)
		runStaggered(c, []string{"app1", "m1", "app2", "m2"}, c.stopMonitor, c.stopNode)
		require.Empty(c.t, logs.matching(warningPattern))
	})
}

// Each reboot starts as soon as both processes on the other machine are ready.
func TestWitness_RollingReboot(t *testing.T) {
	t.Parallel()
	for name, unreachable := range map[string][]sharedMachine{"with the bucket": nil, "without it": bothMachines()} {
		t.Run(name, func(t *testing.T) {
			onTwoMachines(t, twoMachines(), func(t *testing.T, c *cluster) {
				m := c.placePrimary(true)
				c.partitionFromBucket(unreachable...)
				for _, down := range []time.Duration{5 * time.Second, 0, time.Second} {
					l := c.startLoadAt(m.other())
					c.rebootMachine(m, down)
					c.eventually(m.name+" is ready", func() bool {
						return c.ready(m.monitor) && c.http.send(http.MethodGet, address(m.node)+"/readyz", "").code() == ""
					})
					if unreachable == nil {
						require.Len(t, c.witnessInSyncNames(), 2)
					}
					l.cancel()
					defer func() { require.Less(t, l.requireNoFailure(t), 250*time.Millisecond) }()
					m = m.other()
				}
				c.verify()
			})
		})
	}
}

// The test uses 1,000 maps if runsVariable is set. Computation takes no virtual time; see
// TestManyMaps_FailOverTogether.
func TestWitness_ManyMapsSurvivePowerLoss(t *testing.T) {
	t.Parallel()
	count := 40
	if os.Getenv(runsVariable) != "" {
		count = 1000
	}
	onTwoMachines(t, twoMachines(), func(t *testing.T, c *cluster) {
		c.createMaps(count)
		lost := machineHosting(c.leader())
		c.loadTarget = monitorAt(lost.other().monitor)
		writers, stop := startWriters(c, "m0", "m1", fmt.Sprint("m", count-2))
		defer stop()
		time.Sleep(50 * time.Millisecond)
		start := time.Now()
		c.powerOffMachine(lost)
		time.Sleep(50 * time.Millisecond)
		stop()
		time.Sleep(time.Until(start.Add(maxPowerLossPause)))
		all := c.http.clusterAt(c.loadTarget).Maps
		require.Len(t, all, count)
		for _, m := range all {
			require.True(t, m.Serving && slices.Equal(m.InSync, []string{lost.other().node}), "%+v", m)
		}
		for _, w := range writers {
			require.Empty(t, w.failed)
			t.Logf("map %s paused for %s", w.name, time.Duration(w.maxLatency.Load()))
			require.Less(t, time.Duration(w.maxLatency.Load()), maxPowerLossPause)
		}
	})
}

// The bucket is configured with -peers, so there is no admin request that could reject it.
func TestWitness_UnusableIfBucketTestFails(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	for flaw, faults := range map[string]fakebucket.Faults{
		"If-Match":   {Delay: bucketDelay, IgnoreConditions: true},
		"two writes": {Delay: bucketDelay, CheckBeforeBody: true},
	} {
		dir := t.TempDir()
		synctest.Test(t, func(t *testing.T) {
			c := newCluster(t, dir, twoMachines())
			c.loadInterval = 100 * time.Millisecond
			c.bucket.SetFaults(faults)
			c.startAll()
			for _, name := range c.monitorNames() {
				awaitWitnessFault(c, name, flaw)
			}
			c.mustPut("before", "v")
			require.Empty(t, c.witnessInSyncNames())
			c.bucket.SetFaults(fakebucket.Faults{Delay: bucketDelay})
			c.waitWitnessHealthy()

			// The object store becomes faulty, which the self-test detects on the next start. The object still lists
			// both monitors.
			c.bucket.SetFaults(faults)
			m := machineHosting(c.followers()[0])
			c.crashMonitor(m.monitor)
			c.startMonitor(m.monitor)
			awaitWitnessFault(c, m.monitor, flaw)
			timeUntil(c, "the witness object lists both monitors", func() bool { return len(c.witnessInSyncNames()) == 2 })
			l := c.startLoadAt(m)
			c.powerOffMachine(m.other())
			requireBlocked(c, l, acquireTimeout)
			c.bucket.SetFaults(fakebucket.Faults{Delay: bucketDelay})
			timeUntilServed(c, l)
			l.stop()
			c.loadTarget = monitorAt(m.monitor)
			c.checkServed()
		})
	}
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
				c := newCluster(t, dir, clusterOptions{nodes: 2, monitors: 3})
				c.addBucketStore()
				c.loadInterval = 100 * time.Millisecond
				if added != nil {
					c.opts.monitor = func(o *monitor.Options) { o.Peers = nil }
					c.opts.node = func(_ string, o *appnode.Options) { o.Monitors = []string{monitorAt(third)} }
					runStaggered(c, append([]string{third}, c.nodeNames()...), c.startMonitor, c.start)
					c.waitReplicas()
					c.opts.monitor, c.opts.node = nil, nil
				} else {
					c.startAll()
				}
				c.setLANLatency()
				l := c.startLoadThrough(address("app1"), address("app2"))
				for _, name := range added {
					addVoter(c, name)
				}
				removeVoter(c, third)
				c.stopMonitor(third)
				c.http.monitors = c.http.monitors[:2]
				c.eventually("a leader is elected", func() bool { return c.leader() != "" })
				c.bucket.SetFaults(fakebucket.Faults{Delay: bucketDelay, CheckBeforeBody: true})
				require.ErrorContains(t, addWitness(c).failure(), "two writes")
				require.Len(t, c.http.cluster().Monitors, 2)
				c.bucket.SetFaults(fakebucket.Faults{Delay: bucketDelay})
				resp := addWitness(c)
				require.Empty(t, resp.code(), "%s", resp.body)
				require.Equal(t, []string{"m1", "m2"}, c.witnessInSyncNames())
				c.waitWitnessHealthy()
				require.Less(t, l.requireNoFailure(t), 50*time.Millisecond)
				requireSurvives(c, c.placePrimary(true))
				startAllAndVerify(c)

				l = c.startLoadThrough(address("app1"), address("app2"))
				removeVoter(c, witnessName)
				c.http.monitors = append(c.http.monitors, monitorAt(third))
				addVoter(c, third)
				for _, name := range added {
					removeVoter(c, name)
					c.stopMonitor(name)
				}
				reads, writes := c.bucket.Requests()
				time.Sleep(time.Second)
				require.Less(t, l.requireNoFailure(t), 50*time.Millisecond)
				c.loadTarget = monitorAt(third)
				primary, standby := c.roles()
				c.powerOffMachine(machineHosting(primary))
				c.waitInSync(standby)
				c.checkServed()
				readsNow, writesNow := c.bucket.Requests()
				require.Equal(t, reads+writes, readsNow+writesNow, "requests to the removed bucket")
			})
		})
	}
}

func TestWitness_ReplacesDeadMonitor(t *testing.T) {
	t.Parallel()
	onTwoMachines(t, twoMachines(), func(t *testing.T, c *cluster) {
		dead := c.placePrimary(true)
		survivor := dead.other()
		require.Equal(t, problem.BadRequest, adminAtLeader(c, http.MethodDelete, wire.PathMonitors+"/"+survivor.monitor, "").code())
		requireSurvives(c, dead)
		removeVoter(c, dead.monitor)
		c.rebootMachine(survivor, time.Second)
		c.waitReady(survivor.monitor)
		l := c.startLoadAt(survivor)
		addVoter(c, dead.monitor)
		c.start(dead.node)
		c.waitWitnessHealthy()
		l.requireNoFailure(t)
		requireSurvives(c, survivor)
		c.checkServed()
	})
}

// The fake object store accepts only one access key, so the test rotates to a revoked key and then back to the valid
// one.
func TestWitness_RotatesAccessKeyWithoutRestart(t *testing.T) {
	t.Parallel()
	onTwoMachines(t, twoMachines(), func(t *testing.T, c *cluster) {
		const secret = "revokedsecret"
		lost := c.placePrimary(true)
		for _, name := range c.monitorNames() {
			c.setBucketKey(name, "REVOKED\n"+secret+"\n")
		}
		for _, name := range c.monitorNames() {
			awaitWitnessFault(c, name, "cannot reach the bucket")
		}
		c.mustPut("meanwhile", "v")
		require.NotContains(t, fmt.Sprint(c.http.cluster()), secret)
		for _, name := range c.monitorNames() {
			c.setBucketKey(name, fakebucket.Key)
		}
		start := time.Now()
		c.waitWitnessHealthy()
		require.Less(t, time.Since(start), 2*witness.Timeout)
		requireSurvives(c, lost)
		require.Zero(t, c.logs.count(secret))
	})
}
