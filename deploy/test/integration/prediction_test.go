package integration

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
	"understudy.example/pkg/daemon/uiserver"
	"understudy.example/pkg/diagnose"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

const (
	// settleDelay is the default time between injecting a fault and capturing the status. Detecting a blocked port
	// takes three reachability checks.
	settleDelay = 5 * time.Second
	// quickSettleDelay is sufficient for faults detected by heartbeats and the monitors' polling alone.
	quickSettleDelay = 2500 * time.Millisecond
	// takeoverTimeout bounds a predicted failover, including an election.
	takeoverTimeout = 3 * time.Second
	// servedTimeout is the maximum latency of a request that counts as served.
	servedTimeout = 3 * time.Second
	// In the short suite, one in predictionSample cases runs.
	predictionSample = 34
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
// A write can reveal a fault and thereby correct the status, so a cluster is either quiet, with no writes until the
// failover, or busy. Each fault has one case per kind of process, rotating through the variants: quiet or busy, and one
// or three monitors. If runsVariable is set, all cases run in all variants.
//
// Some disk faults surface only at the next generation increment. A virtual minute costs one CPU second, so these cases
// use a shorter interval unless runsVariable is set.
func TestPredictions(t *testing.T) {
	t.Parallel()
	count := 0
	for row, fault := range predictedFaults() {
		for column, kind := range targetsByKind() {
			if kind[0].kind&fault.targets == 0 || (fault.plaintext && os.Getenv(secretVariable) != "") {
				continue
			}
			count++
			inShortSuite := count%predictionSample == 0
			for variant := range 2 * len(kind) {
				if variant != (row+column)%(2*len(kind)) && os.Getenv(runsVariable) == "" {
					continue
				}
				p, busy := kind[variant/2], variant%2 == 1
				p.cluster.secret = fault.secret
				if fault.settleTime == idleDiskDetectionDelay && os.Getenv(runsVariable) == "" {
					p.cluster.monitor = frequentGenerations
				}
				t.Run(fault.name+"/"+p.name+map[bool]string{false: "/quiet", true: "/busy"}[busy], func(t *testing.T) {
					if !inShortSuite {
						testsize.FullOnly(t)
					}
					t.Parallel()
					withCluster(t, p.cluster, func(_ *testing.T, c *cluster) { checkPrediction(c, fault, p, busy) })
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
	cluster clusterOptions
	find    func(c *cluster) string // returns the process name, first starting it if it is an async standby
}

// targetsByKind returns the fault targets, grouped by kind of process.
func targetsByKind() [][]faultTarget {
	primary := func(c *cluster) string { return c.mapStatus().Primary }
	standby := func(c *cluster) string { return c.allMaps()[protocol.DefaultMapName].Failover.Candidate }
	spare := func(c *cluster) string { return c.mapStatus().Spares[0] }
	asyncStandby := func(c *cluster) string {
		c.addAsyncStandby(asyncName, wanLink)
		c.waitAsyncCaughtUp(asyncName)
		return asyncName
	}
	shape := func(nodes, replicas, monitors int) clusterOptions {
		return clusterOptions{nodes: nodes, replicas: replicas, monitors: monitors, node: func(name string, o *appnode.Options) {
			o.Async = name == asyncName
		}}
	}
	return [][]faultTarget{
		{
			{"primary", targetPrimary, shape(2, 2, 1), primary},
			{"primary with three monitors", targetPrimary, shape(2, 2, 3), primary},
		},
		{
			{"standby", targetStandby, shape(2, 2, 1), standby},
			{"one of two standbys", targetStandby, shape(3, 3, 1), standby},
			{"standby with three monitors", targetStandby, shape(2, 2, 3), standby},
		},
		{{"spare", targetSpare, shape(3, 2, 1), spare}},
		{
			{"async standby", targetAsyncStandby, shape(2, 2, 1), asyncStandby},
			{"async standby with three monitors", targetAsyncStandby, shape(2, 2, 3), asyncStandby},
		},
		{{"only monitor", targetOnlyMonitor, shape(2, 2, 1), (*cluster).leader}},
		{{"leading monitor", targetLeader, shape(2, 2, 3), (*cluster).leader}},
		{{"other monitor", targetFollower, shape(2, 2, 3), func(c *cluster) string { return c.followers()[0] }}},
	}
}

// checkPrediction runs one case of [TestPredictions].
func checkPrediction(c *cluster, fault predictedFault, p faultTarget, busy bool) {
	c.t.Cleanup(func() { crashAll(c) })
	c.waitReady(c.monitorNames()...)
	c.waitHealthy()
	target := p.find(c)
	app := startApplication(c)
	c.mustPut("before", "v")
	time.Sleep(200 * time.Millisecond) // Let the write reach an asynchronous standby.
	settle := cmp.Or(fault.settleTime, settleDelay)
	if settle == idleDiskDetectionDelay {
		time.Sleep(lastWriteDelay)
		if p.cluster.monitor != nil {
			settle = stallDetectionTime
		}
	}
	fault.inject(c, target)
	if busy {
		for i := range 3 { // Forces a new segment.
			c.http.sendWithin(time.Second, http.MethodPut, anyAddress(c)+fmt.Sprint("/v1/kv/big-", i), halfSegmentValue())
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
		require.True(c.t, slices.ContainsFunc(all, names), "no status reports %q: %v", fault.wantProblem, all)
	}
	for _, p := range all {
		require.False(c.t, fault.unhealthy && p.health.ExitCode == health.Healthy, "%v", p)
		checkServedAsPredicted(c, p, busy)
	}
	if busy {
		app.checkServedOrReported()
		time.Sleep(time.Second) // These writes may change the in-sync set.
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
func anyAddress(c *cluster) string {
	for _, addr := range c.addresses() {
		if c.http.sendWithin(300*time.Millisecond, http.MethodGet, addr+"/v1/kv/before", "").code() == "" {
			return addr
		}
	}
	return monitorAddress
}

// currentPredictions returns the predictions of all responding processes. Some respond late, and the in-sync set may change in
// the meantime, for example with a standby on a slow link. It then retries, because the earlier responses are outdated.
func currentPredictions(c *cluster) []prediction {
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
func latestVersion(c *cluster) (latest protocol.Version) {
	for _, addr := range c.addresses() {
		var status wire.Cluster
		resp := c.http.sendWithin(time.Millisecond, http.MethodGet, addr+wire.PathClusterStatus, "")
		if resp.code() == "" && json.Unmarshal(resp.body, &status) == nil && len(status.Maps) > 0 {
			latest = max(latest, status.Maps[0].Version)
		}
	}
	return latest
}

// queryPredictions queries all processes concurrently.
func queryPredictions(c *cluster) []prediction {
	c.http.close() // Each CLI invocation opens new connections.
	addresses := c.addresses()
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
func predictionAt(c *cluster, addr string) prediction {
	get := func(path string) response { return c.http.sendWithin(5*time.Second, http.MethodGet, addr+path, "") }
	var read, ready response
	var wg sync.WaitGroup
	wg.Go(func() { read = get("/health") })
	wg.Go(func() { ready = get("/readyz") })
	resp := get(wire.PathClusterStatus)
	wg.Wait()
	var status wire.Cluster
	if resp.code() != "" || ready.err != nil || json.Unmarshal(resp.body, &status) != nil {
		return prediction{}
	}
	var self health.Process
	if json.Unmarshal(ready.body, &self) != nil {
		return prediction{}
	}
	var readErr error
	if read.code() != "" {
		readErr = read.failure()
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
func checkServedAsPredicted(c *cluster, p prediction, mayWrite bool) {
	if p.health.ExitCode == health.Healthy {
		require.NotEmpty(c.t, p.candidate, "%v", p)
	}
	if !p.noProblems && !p.readable {
		require.Equal(c.t, health.Unavailable, p.health.ExitCode, "%v", p)
		return
	}
	resp := c.http.sendWithin(servedTimeout, http.MethodGet, p.address+"/v1/kv/before", "")
	if resp.code() == "" {
		require.Equal(c.t, "v", string(resp.body), "%v", p)
		if !mayWrite {
			return
		}
		resp = c.http.sendWithin(servedTimeout, http.MethodPut, p.address+"/v1/kv/served", strings.Repeat("v", 100))
	}
	if p.noProblems || p.health.ExitCode != health.Unavailable {
		require.Empty(c.t, resp.code(), "request failed (%s), but %v", resp.body, p)
	}
}

// checkTakeover kills the primary if any status names a failover candidate, and asserts that the candidate takes over.
// If lateHeartbeats is set, any standby that the status listed as in sync is acceptable.
func checkTakeover(c *cluster, all []prediction, lateHeartbeats bool) {
	all = slices.DeleteFunc(all, func(p prediction) bool { return p.candidate == "" })
	if len(all) == 0 {
		return
	}
	for _, p := range all {
		// Only disconnect the process. It may be blocked on its disk, so it is stopped later.
		c.logs.logAction(p.primary + " is killed")
		c.net.Crash(c.http.host(p.primary))
	}
	deadline := time.Now().Add(takeoverTimeout)
	var addr string
	for _, p := range all {
		allowed := []string{p.candidate}
		if lateHeartbeats {
			allowed = p.standbys
		}
		for {
			if i := slices.IndexFunc(allowed, func(name string) bool { return isServingPrimary(c, name) }); i >= 0 {
				addr = address(allowed[i])
				break
			}
			require.True(c.t, time.Now().Before(deadline), "%s did not take over, but %v", p.candidate, p)
			time.Sleep(100 * time.Millisecond)
		}
	}
	require.Equal(c.t, "v", string(c.http.get(addr, "before").body), "%v", all)
	if slices.ContainsFunc(all, func(p prediction) bool { return p.noProblems }) {
		require.Empty(c.t, c.http.put(addr, "after", "v").code(), "the new primary rejected a write, but %v", all)
	}
}

func isServingPrimary(c *cluster, name string) bool {
	return c.http.sendWithin(time.Second, http.MethodGet, address(name)+"/primary", "").code() == ""
}

// crashAll kills all processes, because one with a failed disk cannot shut down cleanly.
func crashAll(c *cluster) {
	for _, host := range c.hosts() {
		c.net.Crash(host)
	}
	for _, name := range c.monitorNames() {
		c.crashMonitor(name)
	}
	for _, name := range c.nodeNames() {
		c.crash(name)
	}
}
