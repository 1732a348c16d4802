package framework

import (
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/operations/health"
	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/transport/requeststats"
	"understudy.example/pkg/transport/wire"
)

// This file reads the cluster's status, and waits for it to change.

// AllMaps returns the monitors' status of each map, by name.
func (c *Cluster) AllMaps() map[string]wire.MapStatus {
	out := map[string]wire.MapStatus{}
	for _, m := range c.HTTP.Cluster().Maps {
		out[m.Name] = m
	}
	return out
}

// WaitMaps waits until ok holds for every map. what describes it in a failure.
func (c *Cluster) WaitMaps(what string, ok func(wire.MapStatus) bool) {
	c.T.Helper()
	c.WaitSettled(what, func() bool {
		all := c.AllMaps()
		for _, m := range all {
			if !ok(m) {
				return false
			}
		}
		return len(all) > 0
	})
}

// FullyReplicated reports whether a map is serving with both of its replicas in sync.
func FullyReplicated(m wire.MapStatus) bool {
	return m.Serving && len(m.InSync) == 2 && len(m.Members) == 2
}

// NodeStatus returns a node's status, or zero if the monitors do not list it.
func (c *Cluster) NodeStatus(name string) wire.NodeStatus {
	nodes := c.HTTP.Cluster().Nodes
	if i := slices.IndexFunc(nodes, func(n wire.NodeStatus) bool { return n.Name == name }); i >= 0 {
		return nodes[i]
	}
	return wire.NodeStatus{}
}

// Standbys returns the in-sync standbys of the default map.
func (c *Cluster) Standbys() []string {
	m := c.MapStatus()
	return slices.DeleteFunc(slices.Clone(m.InSync), func(name string) bool { return name == m.Primary })
}

// Problems returns the messages of all findings that need attention, including the consequences that the status omits.
func (c *Cluster) Problems() (problems []string) {
	for _, f := range diagnose.Check(c.HTTP.Cluster(), time.Now()).Merged() {
		if f.Severity > diagnose.Info {
			problems = append(problems, f.String())
		}
	}
	return problems
}

// Findings returns the current findings that match any of codes.
func (c *Cluster) Findings(codes ...diagnose.Code) diagnose.Findings {
	return diagnose.Check(c.HTTP.Cluster(), time.Now()).WithCode(codes...)
}

// Finding returns the current finding with the given code, or the zero value.
func (c *Cluster) Finding(code diagnose.Code) diagnose.Finding {
	for _, f := range diagnose.Check(c.HTTP.Cluster(), time.Now()) {
		if f.Code == code {
			return f
		}
	}
	return diagnose.Finding{}
}

// AwaitProblem waits until the status lists a problem that contains text.
func (c *Cluster) AwaitProblem(text string) {
	c.T.Helper()
	c.Eventually("the status reports: "+text, func() bool {
		time.Sleep(200 * time.Millisecond)
		return strings.Contains(strings.Join(c.Problems(), "\n"), text)
	})
}

// AwaitNoProblem waits until the cluster is healthy and the status lists no problems.
func (c *Cluster) AwaitNoProblem() {
	c.T.Helper()
	c.WaitHealthy()
	c.Eventually("the status lists no problem", func() bool { return len(c.Problems()) == 0 })
}

// WaitHealthy waits until the status shows a fully healthy cluster.
func (c *Cluster) WaitHealthy() {
	c.T.Helper()
	diagnosis := ""
	for start := time.Now(); ; c.awaitNextPoll() {
		diagnosis = cluster.Diagnose(c.HTTP.Cluster(), c.ReplicationFactor())
		if diagnosis == "" {
			settle() // see WaitSettled
			return
		}
		require.Less(c.T, time.Since(start), WaitTimeout, diagnosis)
	}
}

// WaitAsyncCaughtUp waits until an asynchronous standby has caught up on all maps.
func (c *Cluster) WaitAsyncCaughtUp(name string) {
	c.T.Helper()
	c.Eventually(name+" has caught up", func() bool {
		time.Sleep(200 * time.Millisecond)
		n := c.NodeStatus(name)
		return n.State == protocol.StateAsync && len(n.Maps) == len(c.AllMaps()) &&
			!slices.ContainsFunc(n.Maps, func(m wire.NodeMapStatus) bool { return m.LagRecords > 0 || m.Upstream == "" })
	})
}

// RequireMetric checks that a process exports a sample.
func (c *Cluster) RequireMetric(addr, sample string) {
	resp := c.HTTP.Send(http.MethodGet, addr+"/metrics", "")
	require.Contains(c.T, string(resp.Body), "\n"+sample+"\n")
}

// MonitorMetrics returns the first monitor's metrics as text.
func (c *Cluster) MonitorMetrics() string {
	return string(c.HTTP.Send(http.MethodGet, MonitorAddress+"/metrics", "").Body)
}

// ScrapeMetrics returns the named node's metrics as text.
func (c *Cluster) ScrapeMetrics(name string) string {
	return string(c.HTTP.Send(http.MethodGet, NodeAt(name)+"/metrics", "").Body)
}

// ProblemsAt returns the problems shown in a monitor's web UI, one per line.
func (c *Cluster) ProblemsAt(name string) string {
	view, ok := c.HTTP.WebUIStatus(MonitorAt(name))
	require.True(c.T, ok)
	return strings.Join(view.Problems, "\n")
}

// RequireStatus checks that the status of a cluster with a single fault fits the screen and matches pattern.
func (c *Cluster) RequireStatus(pattern string) {
	c.T.Helper()
	var out strings.Builder
	require.NoError(c.T, health.WriteStatus(&out, c.HTTP.Cluster()))

	require.Regexp(c.T, "(?s)^"+pattern, out.String())
	require.LessOrEqual(c.T, strings.Count(out.String(), "\n"), StatusLines+OffersLines(out.String()), out.String())
}

// OffersLines returns how many lines a printed status spends on a primary that declines offers.
func OffersLines(status string) int {
	for block := range strings.SplitSeq(status, "\n\n") {
		if strings.HasPrefix(block, "Redis writes to ") {
			return strings.Count(block, "\n") + 2
		}
	}
	return 0
}

// RequestStats waits for all reports to arrive and returns the request statistics from a process's web UI.
func (c *Cluster) RequestStats(addr string) requeststats.Count {
	c.T.Helper()
	time.Sleep(4 * time.Second)
	v, ok := c.HTTP.WebUIStatus(addr)
	require.True(c.T, ok)
	require.NotNil(c.T, v.LastHour)
	return v.LastHour.Count
}

// With a single fault, the status output must fit in this many lines and columns. Each further root cause, installed
// proxies, declined offers, and each process or map beyond the usual five processes and one map need more lines.
const (
	StatusLines   = 17
	StatusColumns = 100
)

const (
	// SettleDelay is the default time between injecting a fault and capturing the status. Detecting a blocked port
	// takes three reachability checks.
	SettleDelay = 5 * time.Second
	// QuickSettleDelay is sufficient for faults detected by heartbeats and the monitors' polling alone.
	QuickSettleDelay = 2500 * time.Millisecond
	// TakeoverTimeout bounds a predicted failover, including an election.
	TakeoverTimeout = 3 * time.Second
	// ServedTimeout is the maximum latency of a request that counts as served.
	ServedTimeout = 3 * time.Second
	// PredictionSample is the number of cases for each one that the short suite runs.
	PredictionSample = 34
)

// IsServingPrimary reports whether a node responds to a load balancer's check as the primary.
func (c *Cluster) IsServingPrimary(name string) bool {
	return c.HTTP.SendWithin(time.Second, http.MethodGet, NodeAt(name)+"/primary", "").Code() == ""
}
