package integration

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	monitor "understudy.example/monitor/server"
	"understudy.example/pkg/daemon"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
)

var (
	warningPattern = regexp.MustCompile(`Z (WRN|ERR) `)
	// secretPattern matches long IDs, fingerprints and fields with sensitive names.
	secretPattern    = regexp.MustCompile(`\b[0-9a-f]{16,}\b|(secret|password|token|key)=`)
	timestampPattern = regexp.MustCompile(`^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z [A-Z]{3} `)
)

// withLogs runs scenario on a cluster that has not been started. Its processes write to logs in the production format.
func withLogs(t *testing.T, o clusterOptions, scenario func(c *cluster, logs *logBuffer)) {
	dir := t.TempDir()
	synctest.Test(t, func(t *testing.T) {
		logs := &logBuffer{}
		log, err := daemon.NewLogger(logs, "console", "info")
		require.NoError(t, err)
		o.monitor = func(o *monitor.Options) { o.Log = log }
		o.node = func(name string, o *appnode.Options) { o.Log, o.Async = log, name == asyncName }
		t.Cleanup(func() { logs.printIfFailed(t) })
		scenario(newCluster(t, dir, o), logs)
		require.Empty(t, logs.matching(secretPattern))
		require.Len(t, logs.matching(timestampPattern), logs.count(""))
	})
}

// runStaggered starts or stops processes one second apart.
func runStaggered(c *cluster, names []string, monitorFn, nodeFn func(name string)) {
	for _, name := range names {
		if c.nodes[name] != nil {
			nodeFn(name)
		} else {
			monitorFn(name)
		}
		time.Sleep(time.Second)
	}
}

func TestLog_NoWarningOnCleanStartAndStop(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	run := sampledRunner(t)
	for _, o := range []clusterOptions{{nodes: 1}, {nodes: 2}, {nodes: 3, replicas: 2, secret: true}, {nodes: 2, monitors: 3, secret: true}} {
		for _, first := range []string{"monitors", "nodes"} {
			run(fmt.Sprintf("%d nodes, %d monitors, %s first", o.nodes, max(1, o.monitors), first), func(t *testing.T) {
				withLogs(t, o, func(c *cluster, logs *logBuffer) {
					order := append(c.monitorNames(), c.nodeNames()...)
					if first == "nodes" {
						slices.Reverse(order)
					}
					for _, uptime := range []time.Duration{2 * daemon.FaultWarnDelay, time.Second} { // first with empty disks, then with data
						runStaggered(c, order, c.startMonitor, c.start)
						c.waitReplicas()
						time.Sleep(uptime)
						runStaggered(c, order, c.stopMonitor, c.stopNode)
					}
					require.Empty(c.t, logs.matching(warningPattern))
				})
			})
		}
	}
}

func TestLog_NoWarningWhenAsyncStandbyStops(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withLogs(t, twoNodes(), func(c *cluster, logs *logBuffer) {
		c.startAll()
		c.addAsyncStandby(asyncName, memnet.Link{Delay: 150 * time.Millisecond})
		c.waitAsyncCaughtUp(asyncName)
		c.stopNode(asyncName)
		time.Sleep(time.Second)
		require.Empty(c.t, logs.matching(warningPattern))
	})
}

func TestLog_WarnsIfProcessStaysDown(t *testing.T) {
	skipInShortSuite(t)
	t.Parallel()
	withLogs(t, clusterOptions{nodes: 2, monitors: 3}, func(c *cluster, logs *logBuffer) {
		c.startAll()
		stopped := c.followers()[0]
		primary, _ := c.roles()
		c.stopNode(primary)
		c.stopMonitor(stopped)
		time.Sleep(daemon.FaultWarnDelay - time.Second)
		require.Empty(c.t, logs.matching(warningPattern))
		time.Sleep(3 * daemon.FaultWarnDelay)
		warnings := strings.Join(logs.matching(warningPattern), "")
		require.Regexp(c.t, `WRN cluster is unhealthy summary=.*no failover is possible.*`+primary+` is down.*`+stopped, warnings)
		require.Regexp(c.t, `WRN heartbeat failed .*monitor=`+stopped, warnings)
		require.Len(c.t, logs.matching(warningPattern), 2, "each warning should be logged once")

		healthyLines := logs.count("cluster is healthy")
		runStaggered(c, []string{primary, stopped}, c.startMonitor, c.start)
		c.eventually("the recovery is logged", func() bool { return logs.count("cluster is healthy") > healthyLines })
	})
}

func TestLog_SummarizesFailoverInOneLine(t *testing.T) {
	t.Parallel()
	withLogs(t, twoNodes(), func(c *cluster, logs *logBuffer) {
		c.startAll()
		primary, standby := c.roles()
		c.powerOff(primary)
		var elapsed int64
		c.eventually("the history records the failover", func() bool {
			for _, e := range c.history() {
				elapsed = max(elapsed, registry.DurationMS(e.TimelineMS))
			}
			return elapsed > 0
		})
		lines := logs.matching(regexp.MustCompile("failover complete"))
		require.Len(c.t, lines, 1)
		require.Regexp(c.t, fmt.Sprintf(`INF failover complete summary="%[2]s took over from %[1]s in %[3]d ms \(primary-down.*\): began at [\d:.]+Z, `+
			`suspected after \d+ ms, declared failed after \d+ ms, %[2]s promoted after \d+ ms, serving after %[3]d ms" .* duration_ms=%[3]d `, primary,
			standby, elapsed), lines[0])
		require.Equal(c.t, 1, logs.count("WRN primary down, failing over"))

		c.crash(standby)
		c.eventually("the outage is immediately logged as an error", func() bool { return logs.count("ERR failover blocked") == 1 })
	})
}

// Both nodes keep sending heartbeats, and the cluster recovers within 10 s.
func TestLog_WarnsOnBriefStandbyLoss(t *testing.T) {
	t.Parallel()
	withLogs(t, twoNodes(), func(c *cluster, logs *logBuffer) {
		c.startAll()
		primary, standby := c.roles()
		c.net.CutBoth(primary, standby)
		c.timedPut("/v1/kv/k", "v")
		c.net.HealBoth(primary, standby)
		c.waitReplicas()
		require.Regexp(c.t, `WRN standby removed from the in-sync set .*reason=overdue standby=`+standby, logs.matching(warningPattern))
	})
}

// A monitor that has never heard from the primary initially assumes that the cluster is still starting.
func TestLog_ReportsPersistentOutageAsError(t *testing.T) {
	t.Parallel()
	withLogs(t, clusterOptions{nodes: 1}, func(c *cluster, logs *logBuffer) {
		c.startAll()
		primary := c.nodeNames()[0]
		c.crashFirstMonitor()
		c.crash(primary)
		c.startFirstMonitor()
		time.Sleep(2 * daemon.FaultWarnDelay)
		require.Regexp(c.t, `ERR cluster is unhealthy summary="Map default has no serving primary.*Start `+primary, logs.matching(warningPattern))
	})
}

// A follower can receive a new node's first records in a heartbeat before it learns that the node is registered.
func TestLog_LaggingFollowerDoesNotWarn(t *testing.T) {
	skipInShortSuite(t)
	withLogs(t, clusterOptions{nodes: 2, monitors: 3}, func(c *cluster, logs *logBuffer) {
		runStaggered(c, append(c.monitorNames(), "app1"), c.startMonitor, c.start)
		c.net.SetLink(c.leader(), c.followers()[0], memnet.Link{Delay: time.Millisecond})

		c.start("app2")
		c.waitReplicas()
		time.Sleep(time.Second)

		require.Empty(c.t, logs.matching(warningPattern))
	})
}
