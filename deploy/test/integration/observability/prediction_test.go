package observability

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/http"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	appnode "understudy.example/appnode/server"
	"understudy.example/client/operations/health"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/api/uiserver"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// TestPredictions treats the status as a prediction. Each case injects one of [predictedFaults] into one kind of
// process and lets it settle. It then captures the status and the result of "understudy health" from every process,
// kills the primary, and checks that:
//   - any node that a status named as the failover candidate takes over;
//   - any process whose status listed no problems served its clients;
//   - the health check's exit code was correct about both;
//   - status, health, the web UI and the metric agreed, and the headline identified the fault;
//   - if the writes of an application behind a local proxy kept failing, no status was healthy and an alert paged.
//
// In a busy cluster, large writes that keep failing must also show, although small ones succeed. After a network fault, a
// cluster that is reported as healthy must survive a restart before the failover.
//
// A write can reveal a fault and thereby correct the status, so a cluster is either quiet, with no writes until the
// failover, or busy. Each fault has one case per kind of process, rotating through the variants: quiet or busy, and one
// or three monitors. If RunsVariable is set, all cases run in all variants.
//
// Some disk faults surface only at the next generation increment. A virtual minute costs one CPU second, so these cases
// use a shorter interval unless RunsVariable is set.
func TestPredictions(t *testing.T) {
	t.Parallel()
	count := 0
	for row, fault := range predictedFaults() {
		for column, kind := range targetsByKind() {
			if kind[0].kind&fault.targets == 0 || (fault.plaintext && os.Getenv(framework.SecretVariable) != "") {
				continue
			}
			count++
			inShortSuite := count%framework.PredictionSample == 0
			for variant := range 2 * len(kind) {
				if variant != (row+column)%(2*len(kind)) && os.Getenv(framework.RunsVariable) == "" {
					continue
				}
				p, busy := kind[variant/2], variant%2 == 1
				p.cluster.Secret = fault.secret
				if fault.settleTime == idleDiskDetectionDelay && os.Getenv(framework.RunsVariable) == "" {
					p.cluster.Monitor = framework.FrequentGenerations
				}
				t.Run(fault.name+"/"+p.name+map[bool]string{false: "/quiet", true: "/busy"}[busy], func(t *testing.T) {
					if !inShortSuite {
						testsize.FullOnly(t)
					}
					t.Parallel()
					framework.WithCluster(t, p.cluster, func(_ *testing.T, c *framework.Cluster) { checkPrediction(c, fault, p, busy) })
				})
			}
		}
	}
}

// processKinds is a bit set of process roles.
type processKinds int

const (
	targetPrimary processKinds = 1 << iota
	targetStandby
	targetSpare
	targetAsyncStandby
	targetOnlyMonitor
	targetLeader // of three monitors
	targetFollower
	targetOneOfTwoStandbys // also a targetStandby, so its headline must be added first

	targetNodes              = targetPrimary | targetStandby | targetAsyncStandby // nodes with a replica
	targetReplicatedMonitors = targetLeader | targetFollower
	targetMonitors           = targetOnlyMonitor | targetReplicatedMonitors
	targetAll                = targetNodes | targetMonitors
	// targetCurrentLeader selects a cluster-wide fault, which is tested with one monitor and with three.
	targetCurrentLeader = targetOnlyMonitor | targetLeader
)

// faultTarget identifies a cluster layout and the process into which a fault is injected.
type faultTarget struct {
	name    string
	kind    processKinds
	cluster framework.Options
	find    func(c *framework.Cluster) string // returns the process name, first starting it if it is an async standby
}

// targetsByKind returns the fault targets, grouped by kind of process.
func targetsByKind() [][]faultTarget {
	primary := func(c *framework.Cluster) string { return c.MapStatus().Primary }
	standby := func(c *framework.Cluster) string { return c.AllMaps()[protocol.DefaultMapName].Failover.Candidate }
	spare := func(c *framework.Cluster) string { return c.MapStatus().Spares[0] }
	asyncStandby := func(c *framework.Cluster) string {
		c.Nodes.AddAsyncStandby(framework.AsyncName, framework.WANLink)
		c.WaitAsyncCaughtUp(framework.AsyncName)
		return framework.AsyncName
	}
	shape := func(nodes, replicas, monitors int) framework.Options {
		return framework.Options{Nodes: nodes, Replicas: replicas, Monitors: monitors, Node: func(name string, o *appnode.Options) {
			o.Async = name == framework.AsyncName
		}}
	}
	return [][]faultTarget{
		{
			{"primary", targetPrimary, shape(2, 2, 1), primary},
			{"primary with three monitors", targetPrimary, shape(2, 2, 3), primary},
		},
		{
			{"standby", targetStandby, shape(2, 2, 1), standby},
			{"one of two standbys", targetStandby | targetOneOfTwoStandbys, shape(3, 3, 1), standby},
			{"standby with three monitors", targetStandby, shape(2, 2, 3), standby},
		},
		{{"spare", targetSpare, shape(3, 2, 1), spare}},
		{
			{"async standby", targetAsyncStandby, shape(2, 2, 1), asyncStandby},
			{"async standby with three monitors", targetAsyncStandby, shape(2, 2, 3), asyncStandby},
		},
		{{"only monitor", targetOnlyMonitor, shape(2, 2, 1), func(c *framework.Cluster) string { return c.Monitors.Leader() }}},
		{{"leading monitor", targetLeader, shape(2, 2, 3), func(c *framework.Cluster) string { return c.Monitors.Leader() }}},
		{{"other monitor", targetFollower, shape(2, 2, 3), func(c *framework.Cluster) string { return c.Monitors.Followers()[0] }}},
	}
}

// checkPrediction runs one case of [TestPredictions].
func checkPrediction(c *framework.Cluster, fault predictedFault, p faultTarget, busy bool) {
	c.T.Cleanup(func() { crashAll(c) })
	c.Monitors.WaitReady(c.Monitors.Names()...)
	c.WaitHealthy()
	target := p.find(c)
	app := startApplication(c)
	c.Clients.MustPut("before", "v")
	time.Sleep(200 * time.Millisecond) // Let the write reach an asynchronous standby.
	settle := cmp.Or(fault.settleTime, framework.SettleDelay)
	if settle == idleDiskDetectionDelay {
		time.Sleep(framework.LastWriteDelay)
		if p.cluster.Monitor != nil {
			settle = framework.StallDetectionTime
		}
	}
	fault.inject(c, target)
	if busy {
		for i := range 3 { // Forces a new segment.
			c.HTTP.SendWithin(time.Second, http.MethodPut, anyAddress(c)+fmt.Sprint("/v1/kv/big-", i), framework.HalfSegmentValue())
		}
	}
	time.Sleep(settle)

	all := currentPredictions(c)
	checkFindings(c, all)
	checkHeadline(c, all, fault.headlineAt(p.kind), target)
	if fault.wantProblem != "" {
		names := func(p prediction) bool {
			return strings.Contains(strings.Join(p.health.Problems, "\n"), fault.wantProblem)
		}
		require.True(c.T, slices.ContainsFunc(all, names), "no status reports %q: %v", fault.wantProblem, all)
	}
	for _, p := range all {
		require.False(c.T, fault.unhealthy && p.health.ExitCode == health.Healthy, "%v", p)
		checkServedAsPredicted(c, p, busy)
	}
	if busy {
		app.checkServedOrReported()
		app.checkMixedSizes()
		time.Sleep(time.Second) // These writes may change the in-sync set.
	}
	if fault.restarts {
		checkSurvivesRestart(c, all, target)
	}

	// The checks above took time, so the earlier predictions may be outdated.
	checkTakeover(c, currentPredictions(c), fault.lateHeartbeats)
	if !busy {
		app.checkServedOrReported()
	}
}

// prediction is what a client learns from one process.
type prediction struct {
	address    string
	primary    string
	candidate  string   // failover candidate, or ""
	standbys   []string // in-sync standbys
	status     wire.Cluster
	findings   diagnose.Findings
	printed    string // output of "understudy status"
	view       webui.View
	health     health.Report
	noProblems bool // the status lists no problems
	readable   bool // the health check's read succeeded
}

func (p prediction) String() string {
	return fmt.Sprintf("%s reports: %s %q", p.address, p.health.Summary, p.health.Problems)
}

// anyAddress returns the first address through which a read succeeds, falling back to the first monitor.
func anyAddress(c *framework.Cluster) string {
	for _, addr := range c.Addresses() {
		if c.HTTP.SendWithin(300*time.Millisecond, http.MethodGet, addr+"/v1/kv/before", "").Code() == "" {
			return addr
		}
	}
	return framework.MonitorAddress
}

// currentPredictions returns the predictions of all responding processes. Some respond late, and the in-sync set may change in
// the meantime, for example with a standby on a slow link. It then retries, because the earlier responses are outdated.
func currentPredictions(c *framework.Cluster) []prediction {
	for range 3 {
		before := latestVersion(c)
		all := queryPredictions(c)
		if latestVersion(c) == before {
			return all
		}
	}
	return queryPredictions(c)
}

// latestVersion returns the highest configuration version of the default map among the processes that respond
// immediately.
func latestVersion(c *framework.Cluster) (latest protocol.Version) {
	for _, addr := range c.Addresses() {
		var status wire.Cluster
		resp := c.HTTP.SendWithin(time.Millisecond, http.MethodGet, addr+wire.PathClusterStatus, "")
		if resp.Code() == "" && json.Unmarshal(resp.Body, &status) == nil && len(status.Maps) > 0 {
			latest = max(latest, status.Maps[0].Version)
		}
	}
	return latest
}

// queryPredictions queries all processes concurrently.
func queryPredictions(c *framework.Cluster) []prediction {
	c.HTTP.Close() // Each CLI invocation opens new connections.
	addresses := c.Addresses()
	all := make([]prediction, len(addresses))
	var wg sync.WaitGroup
	for i, addr := range addresses {
		wg.Go(func() { all[i] = predictionAt(c, addr) })
	}
	wg.Wait()
	return slices.DeleteFunc(all, func(p prediction) bool { return p.address == "" })
}

// predictionAt sends the requests of "understudy health" to one process. It returns the zero value if the process does
// not respond.
func predictionAt(c *framework.Cluster, addr string) prediction {
	get := func(path string) framework.Response {
		return c.HTTP.SendWithin(5*time.Second, http.MethodGet, addr+path, "")
	}
	var read, ready framework.Response
	var wg sync.WaitGroup
	wg.Go(func() { read = get("/health") })
	wg.Go(func() { ready = get("/readyz") })
	resp := get(wire.PathClusterStatus)
	wg.Wait()
	var status wire.Cluster
	if resp.Code() != "" || ready.Err != nil || json.Unmarshal(resp.Body, &status) != nil {
		return prediction{}
	}
	var self health.Process
	if json.Unmarshal(ready.Body, &self) != nil {
		return prediction{}
	}
	var readErr error
	if read.Code() != "" {
		readErr = read.Failure()
	}
	view := uiserver.NewStatus(addr, status, uiserver.AllPermissions())
	var printed strings.Builder
	_ = health.WriteStatus(&printed, status) // Writes to a strings.Builder cannot fail.
	p := prediction{
		address: addr, health: health.Assess(status, self, readErr), readable: readErr == nil,
		noProblems: view.Health == webui.Healthy, status: status,
		findings: diagnose.Check(status, time.Now()), printed: printed.String(), view: view,
	}
	if len(view.Maps) > 0 {
		p.primary, p.candidate = view.Maps[0].Primary, view.Maps[0].Candidate
		p.standbys = slices.DeleteFunc(view.Maps[0].InSync, func(name string) bool { return name == p.primary })
	}
	return p
}

// checkServedAsPredicted compares a prediction with what a client of the same process observes. It writes only if
// mayWrite is set.
func checkServedAsPredicted(c *framework.Cluster, p prediction, mayWrite bool) {
	if p.health.ExitCode == health.Healthy {
		require.NotEmpty(c.T, p.candidate, "%v", p)
	}
	if !p.noProblems && !p.readable {
		require.Equal(c.T, health.Unavailable, p.health.ExitCode, "%v", p)
		return
	}
	resp := c.HTTP.SendWithin(framework.ServedTimeout, http.MethodGet, p.address+"/v1/kv/before", "")
	if resp.Code() == "" {
		require.Equal(c.T, "v", string(resp.Body), "%v", p)
		if !mayWrite {
			return
		}
		resp = c.HTTP.SendWithin(framework.ServedTimeout, http.MethodPut, p.address+"/v1/kv/served", strings.Repeat("v", 100))
	}
	if p.noProblems || p.health.ExitCode != health.Unavailable {
		require.Empty(c.T, resp.Code(), "request failed (%s), but %v", resp.Body, p)
	}
}

// checkTakeover kills the primary if any status names a failover candidate, and asserts that the candidate takes over.
// If lateHeartbeats is set, any standby that the status listed as in sync is acceptable.
func checkTakeover(c *framework.Cluster, all []prediction, lateHeartbeats bool) {
	all = slices.DeleteFunc(all, func(p prediction) bool { return p.candidate == "" })
	if len(all) == 0 {
		return
	}
	for _, p := range all {
		// Only disconnect the process. It may be blocked on its disk, so it is stopped later.
		c.Logs.LogAction(p.primary + " is killed")
		c.Net.Crash(c.HTTP.Host(p.primary))
	}
	deadline := time.Now().Add(framework.TakeoverTimeout)
	var addr string
	for _, p := range all {
		allowed := []string{p.candidate}
		if lateHeartbeats {
			allowed = p.standbys
		}
		for {
			if i := slices.IndexFunc(allowed, func(name string) bool { return c.IsServingPrimary(name) }); i >= 0 {
				addr = framework.NodeAt(allowed[i])
				break
			}
			require.True(c.T, time.Now().Before(deadline), "%s did not take over, but %v", p.candidate, p)
			time.Sleep(100 * time.Millisecond)
		}
	}
	require.Equal(c.T, "v", string(c.HTTP.Get(addr, "before").Body), "%v", all)
	if slices.ContainsFunc(all, func(p prediction) bool { return p.noProblems }) {
		require.Empty(c.T, c.HTTP.Put(addr, "after", "v").Code(), "the new primary rejected a write, but %v", all)
	}
}

// crashAll kills all processes, because one with a failed disk cannot shut down cleanly.
func crashAll(c *framework.Cluster) {
	for _, host := range c.Network.Hosts() {
		c.Net.Crash(host)
	}
	for _, name := range c.Monitors.Names() {
		c.Monitors.Crash(name)
	}
	for _, name := range c.Nodes.Names() {
		c.Nodes.Crash(name)
	}
}
