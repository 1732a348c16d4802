package chaos

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
	"time"

	health "understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// checkWebUI checks that the leader's web UI is consistent with its status under any fault. The status may change and
// change back between the requests, so only a persistent mismatch is an error.
func (c *chaos) checkWebUI(name string, replicas int) {
	for attempt := 1; ; attempt++ {
		before := c.HTTP.ClusterAt(framework.MonitorAt(name))
		view, ok := c.HTTP.WebUIStatus(framework.MonitorAt(name))
		after := c.HTTP.ClusterAt(framework.MonitorAt(name))
		if !ok || before.Leader != name || len(before.Maps) != 1 || !reflect.DeepEqual(withoutVolatileFields(before), withoutVolatileFields(after)) {
			return
		}
		mismatch := findContradiction(view, before, replicas)
		switch {
		case mismatch == "":
			return
		case attempt == 3:
			c.fail("web UI of %s shows %q and %q, but %s: %+v", name, view.Summary, view.Problems, mismatch, before)
			return
		}
	}
}

// withoutVolatileFields returns c with its constantly changing fields cleared.
func withoutVolatileFields(c wire.Cluster) wire.Cluster {
	c.Maps, c.Nodes = slices.Clone(c.Maps), slices.Clone(c.Nodes)
	for i := range c.Maps {
		c.Maps[i].Size, c.Maps[i].Failover.Candidate = wire.MapSize{}, "" // depends on the journal positions
	}
	for i, n := range c.Nodes {
		c.Nodes[i] = wire.NodeStatus{
			Name: n.Name, State: n.State, Maintenance: n.Maintenance, Removed: n.Removed,
			Disk:       protocol.Disk{Full: n.Disk.Full, LacksSpace: n.Disk.LacksSpace, Rehearsal: n.Disk.Rehearsal},
			PeerStatus: n.PeerStatus, UnreachableReason: n.UnreachableReason,
		}
	}
	for i := range c.Rejected {
		c.Rejected[i].AgeMS = 0
	}
	return c
}

// findContradiction describes how the status c contradicts the view v, or returns "".
func findContradiction(v webui.View, c wire.Cluster, replicas int) string {
	m := c.Maps[0]
	shownAsDown := func(name string) bool {
		return slices.ContainsFunc(v.Problems, func(p string) bool {
			return strings.HasPrefix(p, name+" is down. ") || strings.HasPrefix(p, name+" is unresponsive") ||
				strings.HasPrefix(p, name+" is running with an empty data directory")
		})
	}
	for _, n := range c.Nodes {
		if down := n.State == protocol.StateUnreachable; down != shownAsDown(n.Name) {
			return fmt.Sprintf("%s is %s", n.Name, n.State)
		}
	}
	switch {
	case m.Serving != strings.HasPrefix(v.Summary, m.Primary+" serves map default") && v.Health != webui.Failure:
		return fmt.Sprintf("%s serves: %t", m.Primary, m.Serving)
	case m.Failover.Possible && m.Serving && v.Health != webui.Failure && strings.Contains(v.Summary, "no failover is possible"),
		!m.Failover.Possible && strings.Contains(v.Summary, " would take over"):
		return fmt.Sprintf("a failover is possible: %t", m.Failover.Possible)
	case strings.Contains(v.Summary, " would take over") && !slices.ContainsFunc(m.InSync, func(name string) bool {
		return name != m.Primary && strings.Contains(v.Summary, "If it failed now, "+name+" ")
	}):
		return "the in-sync set is " + strings.Join(m.InSync, ", ")
	case v.Health == webui.Failure && m.Serving && len(m.InSync) >= c.Settings.MinReplicas &&
		!diagnose.Check(c, time.Now()).Has(diagnose.PrimaryDiskUnwritable):
		return "requests are served"
	case v.Health != webui.Healthy && health.Diagnose(c, replicas) == "" && !needsOperator(c):
		return "the cluster is healthy"
	case v.Health == webui.Healthy && (!m.Serving || len(m.InSync) < replicas || (replicas > 1 && !m.Failover.Possible)):
		return "the cluster is unhealthy"
	}
	return ""
}

// needsOperator reports whether c has a problem that only an operator can resolve, even if the cluster is otherwise
// healthy.
func needsOperator(c wire.Cluster) bool {
	if slices.ContainsFunc(c.Monitors, func(m wire.MonitorStatus) bool { return m.StalledMS > 0 || m.DiskFault != "" }) {
		return true
	}
	return c.Settings.ReplicationFactor == 1 ||
		diagnose.Check(c, time.Now()).Has(diagnose.FailoverPaused, diagnose.MonitorListMismatch, diagnose.DiskSlow,
			diagnose.ClockSkew) ||
		len(c.Rejected) > 0 ||
		slices.ContainsFunc(c.Nodes, func(n wire.NodeStatus) bool {
			return n.Disk.RejectsWrites() || n.Disk.Rehearsal.Error != "" || n.UnreachableReason != "" || isLagging(n)
		})
}

// isLagging reports whether n is an asynchronous standby whose lag the web UI reports as a problem.
func isLagging(n wire.NodeStatus) bool {
	return n.Async && slices.ContainsFunc(n.Maps, func(m wire.NodeMapStatus) bool { return m.ReplicaLagMS >= 30_000 })
}

// checkWebUIsHealthy asserts that the web UI of every process shows a healthy cluster.
func (c *chaos) checkWebUIsHealthy() {
	c.T.Helper()
	var endpoints []string
	for _, name := range c.Monitors.Names() {
		endpoints = append(endpoints, framework.MonitorAt(name))
	}
	for _, name := range c.Nodes.Names() {
		endpoints = append(endpoints, framework.NodeAt(name))
	}
	for _, addr := range endpoints {
		view, ok := c.HTTP.WebUIStatus(addr)
		if !ok || (c.HTTP.Cluster().Settings.ReplicationFactor > 1 && (view.Health != webui.Healthy || len(view.Problems) > 0)) {
			c.fail("cluster is healthy, but web UI at %s shows %q and %q", addr, view.Summary, view.Problems)
		}
	}
}
