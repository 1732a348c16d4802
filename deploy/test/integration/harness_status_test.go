package integration

import (
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"

	health "understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/daemon/uiserver"
	"understudy.example/pkg/diagnose"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// This file reads the cluster's status, and waits for it to change.

// allMaps returns the monitors' status of each map, by name.
func (c *cluster) allMaps() map[string]wire.MapStatus {
	out := map[string]wire.MapStatus{}
	for _, m := range c.http.cluster().Maps {
		out[m.Name] = m
	}
	return out
}

func (c *cluster) waitMaps(what string, ok func(wire.MapStatus) bool) {
	c.t.Helper()
	c.waitSettled(what, func() bool {
		all := c.allMaps()
		for _, m := range all {
			if !ok(m) {
				return false
			}
		}
		return len(all) > 0
	})
}

// fullyReplicated reports whether a map is serving with both of its replicas in sync.
func fullyReplicated(m wire.MapStatus) bool {
	return m.Serving && len(m.InSync) == 2 && len(m.Members) == 2
}

func (c *cluster) nodeStatus(name string) wire.NodeStatus {
	nodes := c.http.cluster().Nodes
	if i := slices.IndexFunc(nodes, func(n wire.NodeStatus) bool { return n.Name == name }); i >= 0 {
		return nodes[i]
	}
	return wire.NodeStatus{}
}

func (c *cluster) standbys() []string {
	m := c.mapStatus()
	return slices.DeleteFunc(slices.Clone(m.InSync), func(name string) bool { return name == m.Primary })
}

func (c *cluster) problems() []string {
	return uiserver.NewStatus(monitorName, c.http.cluster(), uiserver.AllPermissions()).Problems
}

// findings returns the current findings that match any of codes.
func (c *cluster) findings(codes ...diagnose.Code) diagnose.Findings {
	return diagnose.Check(c.http.cluster(), time.Now()).WithCode(codes...)
}

// finding returns the current finding with the given code, or the zero value.
func (c *cluster) finding(code diagnose.Code) diagnose.Finding {
	for _, f := range diagnose.Check(c.http.cluster(), time.Now()) {
		if f.Code == code {
			return f
		}
	}
	return diagnose.Finding{}
}

// awaitProblem waits until the status lists a problem that contains text.
func (c *cluster) awaitProblem(text string) {
	c.t.Helper()
	c.eventually("the status reports: "+text, func() bool {
		time.Sleep(200 * time.Millisecond)
		return strings.Contains(strings.Join(c.problems(), "\n"), text)
	})
}

// awaitNoProblem waits until the cluster is healthy and the status lists no problems.
func (c *cluster) awaitNoProblem() {
	c.t.Helper()
	c.waitHealthy()
	c.eventually("the status lists no problem", func() bool { return len(c.problems()) == 0 })
}

// waitHealthy waits until the status shows a fully healthy cluster.
func (c *cluster) waitHealthy() {
	c.t.Helper()
	diagnosis := ""
	for start := time.Now(); ; c.awaitNextPoll() {
		diagnosis = health.Diagnose(c.http.cluster(), c.replicationFactor())
		if diagnosis == "" {
			settle() // see waitSettled
			return
		}
		require.Less(c.t, time.Since(start), waitTimeout, diagnosis)
	}
}

// waitAsyncCaughtUp waits until an asynchronous standby has caught up on all maps.
func (c *cluster) waitAsyncCaughtUp(name string) {
	c.t.Helper()
	c.eventually(name+" has caught up", func() bool {
		time.Sleep(200 * time.Millisecond)
		n := c.nodeStatus(name)
		return n.State == protocol.StateAsync && len(n.Maps) == len(c.allMaps()) &&
			!slices.ContainsFunc(n.Maps, func(m wire.NodeMapStatus) bool { return m.LagRecords > 0 || m.Upstream == "" })
	})
}

// requireMetric checks that a process exports a sample.
func (c *cluster) requireMetric(addr, sample string) {
	resp := c.http.send(http.MethodGet, addr+"/metrics", "")
	require.Contains(c.t, string(resp.body), "\n"+sample+"\n")
}
