package integration

import (
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	monitor "understudy.example/monitor/server"
	"understudy.example/pkg/daemon/uiserver"
	"understudy.example/pkg/diagnose"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// levels holds the feature level that each process reports on its next start.
type levels map[string]protocol.FeatureLevel

func (l levels) program(name string) protocol.BuildInfo {
	return protocol.BuildInfo{Release: fmt.Sprintf("1.%d.0", l[name]), FeatureLevel: l[name]}
}

func (l levels) options() clusterOptions {
	return clusterOptions{
		nodes: 2, monitors: 3,
		monitor: func(o *monitor.Options) { o.Build = l.program(o.Name) },
		node:    func(name string, o *appnode.Options) { o.Build = l.program(name) },
	}
}

// levelPropagationTime is long enough for an election and several polling rounds among the monitors.
const levelPropagationTime = 7 * time.Second

// install stops a process if it is running and starts it at the given feature level.
func (l levels) install(c *cluster, name string, level protocol.FeatureLevel) {
	l[name] = level
	stopProcess(c, name)
	if c.nodes[name] != nil {
		c.start(name)
	} else {
		c.startMonitor(name)
	}
	time.Sleep(levelPropagationTime)
}

func stopProcess(c *cluster, name string) {
	if c.nodes[name] != nil {
		c.stopNode(name)
	} else {
		c.stopMonitor(name)
	}
}

// finishUpgrade sends the request to the leader, because the first monitor may be down.
func finishUpgrade(c *cluster) response {
	return c.http.send(http.MethodPost, monitorAt(c.leader())+wire.PathFinishUpgrade, "")
}

func requireFinishUpgradeRejected(c *cluster, reason string) {
	c.t.Helper()
	resp := finishUpgrade(c)
	require.Equal(c.t, problem.StaleVersion, resp.code(), "%s", resp.body)
	require.ErrorContains(c.t, resp.failure(), reason)
}

func TestFeatureLevel_WaitsForAllProcesses(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	run := sampledRunner(t)
	for _, last := range []string{"m1", "m3", "app2"} {
		run(last, func(t *testing.T) {
			l := levels{"m1": 2, "m2": 3, "m3": 2, "app1": 2, "app2": 2}
			l[last] = 1
			withCluster(t, l.options(), func(t *testing.T, c *cluster) {
				time.Sleep(levelPropagationTime)
				for name, p := range c.http.cluster().Programs {
					require.Equal(t, l.program(name), p)
				}
				l.install(c, "m2", 2) // a downgrade is still possible
				stopProcess(c, last)  // stopped processes also count
				time.Sleep(levelPropagationTime)
				require.EqualValues(t, 1, c.http.cluster().FeatureLevel)
				const older = "feature level 2 is inactive until all monitors and nodes support it: run the newer version on "
				if c.nodes[last] != nil {
					require.Equal(t, older+last, c.finding(diagnose.VersionSkew).Detail)
					requireFinishUpgradeRejected(c, older+last)
				} else {
					require.Contains(t, c.findings(diagnose.UpgradePending)[0].NextStep, last+", whose version is unknown")
					requireFinishUpgradeRejected(c, "cannot determine the version of "+last)
					l.install(c, last, 1)
					require.Equal(t, older+last, c.finding(diagnose.VersionSkew).Detail)
					requireFinishUpgradeRejected(c, older+last)
				}

				l.install(c, last, 2)
				require.EqualValues(t, 1, c.http.cluster().FeatureLevel)
				view := uiserver.NewStatus("m1", c.http.cluster(), uiserver.AllPermissions())
				require.Equal(t, webui.Healthy, view.Health, view.Problems)
				require.Contains(t, view.Upgrade, "finalize it now: understudy cluster finish-upgrade")

				require.JSONEq(t, `{"feature_level":2,"raised":true}`, string(finishUpgrade(c).body))
				require.JSONEq(t, `{"feature_level":2,"raised":false}`, string(finishUpgrade(c).body))
				require.EqualValues(t, 2, c.http.cluster().FeatureLevel)
				require.Empty(t, c.findings(diagnose.VersionSkew, diagnose.UpgradePending))
				c.verify()
			})
		})
	}
}

func TestFeatureLevel_RejectsOlderVersions(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	l := levels{"m1": 2, "m2": 2, "m3": 2, "app1": 2, "app2": 2}
	withCluster(t, l.options(), func(t *testing.T, c *cluster) {
		time.Sleep(levelPropagationTime)
		const says = " runs version 1.1.0, which supports level 1: install the newer version there"
		primary, standby := c.roles()
		c.crash(primary)
		l.install(c, primary, 1)
		c.waitInSync(standby)
		rejected := c.http.cluster().Rejected
		require.Len(t, rejected, 1)
		require.Contains(t, rejected[0].Rejection.WithUnsafeStep(), primary+says)
		l.install(c, primary, 2)

		l.install(c, "m3", 1)
		require.ErrorContains(t, c.monitors["m3"].stop(), "this monitor"+says)
		c.wipeMonitor("m3")
		l.install(c, "m3", 1)
		require.Contains(t, c.http.clusterAt(monitorAt("m3")).NotJoinedReason, "m3"+says)
		l.install(c, "m3", 2)
		c.waitReady("m3")
		c.verify()
	})
}

func TestFeatureLevel_AdvancesAcrossLeaderChanges(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	const delay = 30 * time.Second
	l := levels{"m1": 2, "m2": 2, "m3": 2, "app1": 2, "app2": 1}
	o := l.options()
	o.monitor = func(o *monitor.Options) {
		o.Build, o.Protocol.LevelDelay, o.Protocol.GenerationInterval = l.program(o.Name), delay, time.Second
	}
	withCluster(t, o, func(t *testing.T, c *cluster) {
		start := time.Now()
		l.install(c, "app2", 2)
		for c.http.cluster().FeatureLevel == 1 { // Replace each leader before the delay elapses.
			require.Less(t, time.Since(start), 3*delay)
			l.install(c, c.leader(), 2)
		}
		require.Greater(t, time.Since(start), delay)
	})
}

// The nodes restart while the registry is lost, so the level survives only on their disks.
func TestFeatureLevel_SurvivesRebuild(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	run := sampledRunner(t)
	for _, level := range []protocol.FeatureLevel{2, 1} {
		run(fmt.Sprint("level ", level), func(t *testing.T) {
			l := levels{"m1": 2, "app1": 2, "app2": level}
			o := l.options()
			o.monitors = 1
			withCluster(t, o, func(t *testing.T, c *cluster) {
				require.Equal(t, level, c.http.cluster().FeatureLevel, "a new cluster should activate its level immediately")
				l.install(c, "app2", 2)
				c.crashFirstMonitor()
				for _, name := range c.nodeNames() {
					c.crash(name)
					c.start(name)
				}
				c.wipeMonitor(monitorName)
				c.startFirstMonitor()
				time.Sleep(levelPropagationTime)
				requireFinishUpgradeRejected(c, "no map has had a primary yet")
				c.mustRebuild("", true)
				time.Sleep(time.Second)
				require.Equal(t, level, c.http.cluster().FeatureLevel)
			})
		})
	}
}

// The monitor ignores the response to a push that crosses a heartbeat, so nodes must report a new level on their own.
func TestFeatureLevel_IsReportedImmediately(t *testing.T) {
	t.Parallel()
	const latency, interval = 10 * time.Millisecond, 2 * time.Second
	l := levels{"m1": 2, "app1": 2, "app2": 1}
	o := l.options()
	o.monitors = 1
	o.settings = func(s *protocol.Settings) {
		s.HeartbeatInterval, s.HeartbeatExpiry = protocol.Duration(interval), protocol.Duration(3*interval)
	}
	withCluster(t, o, func(t *testing.T, c *cluster) {
		l.install(c, "app2", 2)
		for _, node := range c.nodeNames() {
			c.setLink(monitorName, node, memnet.Link{Delay: latency})
		}
		time.Sleep(2 * interval)
		time.Sleep(wake.Until(interval) + latency/2) // The nodes' heartbeats are now in flight.

		start := time.Now()
		require.Empty(t, finishUpgrade(c).code())
		require.Less(t, time.Since(start), interval/2)
	})
}

// A cluster is upgraded twice without being finalized, and m3 is down during the second upgrade.
func TestFeatureLevel_SecondUpgradeFinalizesOnlyFirst(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	l := levels{"m1": 2, "m2": 2, "m3": 2, "app1": 2, "app2": 1}
	withCluster(t, l.options(), func(t *testing.T, c *cluster) {
		l.install(c, "app2", 2)
		require.EqualValues(t, 1, c.http.cluster().FeatureLevel)

		c.stopMonitor("m3")
		for _, name := range []string{"m1", "m2", "app1", "app2"} {
			l.install(c, name, 3)
		}
		require.EqualValues(t, 2, c.http.cluster().FeatureLevel)
		requireFinishUpgradeRejected(c, "cannot determine the version of m3")

		// The previous release still runs.
		l.install(c, "m3", 2)
		c.waitReady("m3")
		l.install(c, "app1", 2)
		c.waitInSync("app1", "app2")
		c.verify()
	})
}
