package integration

import (
	"fmt"
	"net/http"
	"slices"
	"syscall"
	"time"

	"understudy.example/pkg/transport/wire"
)

// allocateOperation is the disk operation that fails when the disk is full.
const allocateOperation = "journal prepare"

// sendRandomAdminRequest sends a random admin request or query and ignores the result.
func (c *chaos) sendRandomAdminRequest() {
	method, path, body := c.randomAdminRequest()
	c.adminAt(c.randomMonitor(), method, path, body)
}

// adminAt sends an admin request in the background.
func (c *chaos) adminAt(name, method, path, body string) {
	c.logs.logAction("admin request: " + path + " " + body)
	c.background.Go(func() { c.http.send(method, monitorAt(name)+path, body) })
}

func (c *chaos) randomAdminRequest() (method, path, body string) {
	on := c.rng.IntN(3) == 0 // biased toward off, since an excluded node exercises nothing
	switch c.rng.IntN(9) {
	case 0:
		return http.MethodPatch, "/v1/config", fmt.Sprintf(`{"paused":%t}`, on)
	case 1:
		return http.MethodPut, "/v1/nodes/" + c.randomNode() + "/maintenance", fmt.Sprintf(`{"on":%t}`, on)
	case 2:
		return http.MethodPost, "/v1/failover", fmt.Sprintf(`{"to":%q}`, c.randomNode())
	case 3:
		return http.MethodPatch, "/v1/config", fmt.Sprintf(`{"topology":%q}`, c.oneOf("star", "chain"))
	case 4:
		return http.MethodPatch, "/v1/config", fmt.Sprintf(`{"reads":%q}`, c.oneOf("primary", "spread"))
	case 5:
		return http.MethodPatch, "/v1/config", fmt.Sprintf(`{"min_replicas":%d}`, 1+c.rng.IntN(2))
	case 6:
		return http.MethodDelete, "/v1/nodes/" + c.randomNode() + "?force=true", ""
	case 7:
		return http.MethodGet, c.oneOf("/v1/explain", "/v1/history", "/v1/status", "/v1/state?from=standby"), ""
	}
	return http.MethodPost, "/v1/switchover", fmt.Sprintf(`{"to":%q}`, c.randomNode())
}

func (c *chaos) oneOf(choices ...string) string { return choices[c.rng.IntN(len(choices))] }

// injectDiskFault fills a node's disk or stalls it temporarily.
func (c *chaos) injectDiskFault(name string) {
	d := c.nodes[name].disk
	if c.rng.IntN(2) == 0 {
		c.logs.logAction(name + " has a full disk")
		d.FailAlways(allocateOperation, syscall.ENOSPC)
		return
	}
	length := time.Duration(c.rng.Int64N(int64(3 * time.Second)))
	c.logs.logAction(fmt.Sprintf("the disk of %s stalls for %s", name, length))
	release := d.Stall("journal sync")
	c.background.Go(func() {
		time.Sleep(length)
		release()
	})
}

// restart restarts a node with a new priority, possibly before it is detected as dead. It may begin a graceful shutdown
// first.
func (c *chaos) restart(name string) {
	if c.nodes[name].running() {
		if c.rng.IntN(2) == 0 {
			c.logs.logAction(name + " is shutting down")
			c.nodes[name].cancel()
			time.Sleep(time.Duration(c.rng.Int64N(int64(400 * time.Millisecond))))
		}
		c.crash(name)
	}
	c.priorities[name] = 1 + c.rng.IntN(100)
	c.revive(name)
}

// changeMonitors removes or re-adds a monitor, or wipes a monitor's disk while all others are voters.
func (c *chaos) changeMonitors() {
	name := c.randomMonitor()
	switch {
	case len(c.monitors) == 1:
	case c.removeMonitors && c.ready(name):
		c.adminAt(c.randomMonitor(), http.MethodDelete, wire.PathMonitors+"/"+name, "")
	case c.removeMonitors:
		c.addMonitor(name)
	case !slices.ContainsFunc(c.monitorNames(), func(n string) bool { return !c.ready(n) }):
		c.crashMonitor(name)
		c.logs.logAction(name + " loses its disk")
		c.wipeMonitor(name)
		c.startMonitor(name)
	}
}

func (c *chaos) addMonitor(name string) {
	c.adminAt(c.randomMonitor(), http.MethodPost, wire.PathMonitors, c.addMonitorBody(name))
}

// readdMonitors re-adds any removed monitors and waits until all are voters. A removed monitor may briefly still report
// that it is ready.
func (c *chaos) readdMonitors() {
	c.t.Helper()
	for _, name := range c.monitorNames() {
		c.eventually(name+" is a voter", func() bool {
			status := c.http.cluster()
			if slices.ContainsFunc(status.Monitors, func(m wire.MonitorStatus) bool { return m.Name == name }) {
				return true
			}
			if status.Leader != "" {
				c.http.send(http.MethodPost, monitorAt(status.Leader)+wire.PathMonitors, c.addMonitorBody(name))
			}
			return false
		})
	}
	c.waitReady(c.monitorNames()...)
}

// changeUnderReads changes the primary while reading continuously from every node, so that some reads reach the new
// primary before it serves.
func (c *chaos) changeUnderReads() {
	for _, name := range c.nodeNames() {
		c.background.Go(func() {
			for range 20 {
				c.http.get(address(name), sharedPrefix+"0")
				time.Sleep(time.Millisecond / 4)
			}
		})
	}
	c.http.send(http.MethodPost, monitorAt(c.randomMonitor())+c.oneOf("/v1/switchover", "/v1/failover"), "{}")
}

// waitReplacementsKnown waits until no node identifies a peer by a wiped data directory. Otherwise a rebuild would find
// that directory missing and require force.
func (c *chaos) waitReplacementsKnown() {
	c.t.Helper()
	c.eventually("the nodes know each other's data directories", func() bool {
		known := c.http.cluster()
		for _, name := range c.nodeNames() {
			hb, err := c.http.heartbeat(name)
			isOutdated := func(n wire.NodeStatus) bool {
				u, ok := hb.KnownPeers[n.Name]
				return (ok && u != n.UUID) || (n.Name == name && hb.UUID != n.UUID)
			}
			if err != nil || slices.ContainsFunc(known.Nodes, isOutdated) {
				return false
			}
		}
		return true
	})
}

// rebuildFromPrimary rebuilds a lost registry from the nodes. All of them are running, so force is not needed.
func (c *chaos) rebuildFromPrimary() {
	c.t.Helper()
	c.eventually("the registry is rebuilt", func() bool {
		for _, name := range c.nodeNames() {
			if hb, err := c.http.heartbeat(name); err == nil && len(hb.Maps) > 0 && hb.Maps[0].Serving {
				return c.rebuild(name, false).code() == ""
			}
		}
		return false
	})
}

// resetAdminState reverts the effects of the random admin requests.
func (c *chaos) resetAdminState() {
	c.t.Helper()
	c.eventually("admin requests are accepted", func() bool {
		ok := c.admin(http.MethodPatch, "/v1/config", fmt.Sprintf(`{"paused":false,"min_replicas":1,"topology":%q}`, c.topology)).code() == ""
		for _, n := range c.http.cluster().Nodes {
			if n.Maintenance && !n.Removed {
				ok = c.admin(http.MethodPut, "/v1/nodes/"+n.Name+"/maintenance", `{"on":false}`).code() == "" && ok
			}
		}
		return ok
	})
}

// rejoin restarts each permanently removed node with an empty disk so that it joins again.
func (c *chaos) rejoin() {
	c.t.Helper()
	for _, name := range c.nodeNames() {
		entry, ok := c.leaderNodeStatus(name)
		if ok && !entry.Removed {
			continue
		}
		if ok {
			c.eventually(name+" has left the map", func() bool {
				m := c.mapStatus()
				return m.Version > 0 && !slices.Contains(slices.Concat(m.Members, m.InSync, []string{m.Primary}), name)
			})
		}
		c.crash(name)
		for host, extra := range c.extraNodes { // the node may be registered through its clone
			if extra.original == name && extra.running() {
				c.crashExtraNode(host)
			}
		}
		c.eventually(name+" is unregistered or has rejoined", func() bool { entry, ok := c.leaderNodeStatus(name); return !ok || !entry.Removed })
		c.wipe(name)
		c.start(name)
	}
}

// leaderNodeStatus returns a node's status according to the leader, retrying until there is a leader.
func (c *chaos) leaderNodeStatus(name string) (n wire.NodeStatus, ok bool) {
	c.t.Helper()
	var status wire.Cluster
	c.eventually("a leader", func() bool { status = c.http.cluster(); return status.Leader != "" })
	i := slices.IndexFunc(status.Nodes, func(n wire.NodeStatus) bool { return n.Name == name })
	if i < 0 {
		return n, false
	}
	return status.Nodes[i], true
}
