package chaos

import (
	"fmt"
	"net/http"
	"slices"
	"syscall"
	"time"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/transport/wire"
)

// sendRandomAdminRequest sends a random admin request or query and ignores the result.
func (c *chaos) sendRandomAdminRequest() {
	method, path, body := c.randomAdminRequest()
	c.adminAt(c.randomMonitor(), method, path, body)
}

// adminAt sends an admin request in the background.
func (c *chaos) adminAt(name, method, path, body string) {
	c.Logs.LogAction("admin request: " + path + " " + body)
	c.background.Go(func() { c.HTTP.Send(method, framework.MonitorAt(name)+path, body) })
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
	d := c.Nodes.ByName[name].Disk
	if c.rng.IntN(2) == 0 {
		c.Logs.LogAction(name + " has a full disk")
		d.FailAlways(framework.AllocateOperation, syscall.ENOSPC)
		return
	}
	length := time.Duration(c.rng.Int64N(int64(3 * time.Second)))
	c.Logs.LogAction(fmt.Sprintf("the disk of %s stalls for %s", name, length))
	release := d.Stall("journal sync")
	c.background.Go(func() {
		time.Sleep(length)
		release()
	})
}

// restart restarts a node with a new priority, possibly before it is detected as dead. It may begin a graceful shutdown
// first.
func (c *chaos) restart(name string) {
	if c.Nodes.ByName[name].Running() {
		if c.rng.IntN(2) == 0 {
			c.Logs.LogAction(name + " is shutting down")
			c.Nodes.ByName[name].Cancel()
			time.Sleep(time.Duration(c.rng.Int64N(int64(400 * time.Millisecond))))
		}
		c.Nodes.Crash(name)
	}
	c.priorities[name] = 1 + c.rng.IntN(100)
	c.Revive(name)
}

// changeMonitors removes or re-adds a monitor, or wipes a monitor's disk while all others are voters.
func (c *chaos) changeMonitors() {
	name := c.randomMonitor()
	switch {
	case len(c.Monitors.ByName) == 1:
	case c.removeMonitors && c.Monitors.Ready(name):
		c.adminAt(c.randomMonitor(), http.MethodDelete, wire.PathMonitors+"/"+name, "")
	case c.removeMonitors:
		c.addMonitor(name)
	case !slices.ContainsFunc(c.Monitors.Names(), func(n string) bool { return !c.Monitors.Ready(n) }):
		c.Monitors.Crash(name)
		c.Logs.LogAction(name + " loses its disk")
		c.Monitors.Wipe(name)
		c.Monitors.Start(name)
	}
}

func (c *chaos) addMonitor(name string) {
	c.adminAt(c.randomMonitor(), http.MethodPost, wire.PathMonitors, c.Admin.AddMonitorBody(name))
}

// readdMonitors re-adds any removed monitors and waits until all are voters. A removed monitor may briefly still report
// that it is ready.
func (c *chaos) readdMonitors() {
	c.T.Helper()
	for _, name := range c.Monitors.Names() {
		c.Eventually(name+" is a voter", func() bool {
			status := c.HTTP.Cluster()
			if slices.ContainsFunc(status.Monitors, func(m wire.MonitorStatus) bool { return m.Name == name }) {
				return true
			}
			if status.Leader != "" {
				c.HTTP.Send(http.MethodPost, framework.MonitorAt(status.Leader)+wire.PathMonitors, c.Admin.AddMonitorBody(name))
			}
			return false
		})
	}
	c.Monitors.WaitReady(c.Monitors.Names()...)
}

// changeUnderReads changes the primary while reading continuously from every node, so that some reads reach the new
// primary before it serves.
func (c *chaos) changeUnderReads() {
	for _, name := range c.Nodes.Names() {
		c.background.Go(func() {
			for range 20 {
				c.HTTP.Get(framework.NodeAt(name), framework.SharedPrefix+"0")
				time.Sleep(time.Millisecond / 4)
			}
		})
	}
	c.HTTP.Send(http.MethodPost, framework.MonitorAt(c.randomMonitor())+c.oneOf("/v1/switchover", "/v1/failover"), "{}")
}

// waitReplacementsKnown waits until no node identifies a peer by a wiped data directory. Otherwise a rebuild would find
// that directory missing and require force.
func (c *chaos) waitReplacementsKnown() {
	c.T.Helper()
	c.Eventually("the nodes know each other's data directories", func() bool {
		known := c.HTTP.Cluster()
		for _, name := range c.Nodes.Names() {
			hb, err := c.HTTP.Heartbeat(name)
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
	c.T.Helper()
	c.Eventually("the registry is rebuilt", func() bool {
		for _, name := range c.Nodes.Names() {
			if hb, err := c.HTTP.Heartbeat(name); err == nil && len(hb.Maps) > 0 && hb.Maps[0].Serving {
				return c.Admin.Rebuild(name, false).Code() == ""
			}
		}
		return false
	})
}

// resetAdminState reverts the effects of the random admin requests.
func (c *chaos) resetAdminState() {
	c.T.Helper()
	c.Eventually("admin requests are accepted", func() bool {
		ok := c.Admin.Send(http.MethodPatch, "/v1/config", fmt.Sprintf(`{"paused":false,"min_replicas":1,"topology":%q}`, c.topology)).Code() == ""
		for _, n := range c.HTTP.Cluster().Nodes {
			if n.Maintenance && !n.Removed {
				ok = c.Admin.Send(http.MethodPut, "/v1/nodes/"+n.Name+"/maintenance", `{"on":false}`).Code() == "" && ok
			}
		}
		return ok
	})
}

// rejoin restarts each permanently removed node with an empty disk so that it joins again.
func (c *chaos) rejoin() {
	c.T.Helper()
	for _, name := range c.Nodes.Names() {
		entry, ok := c.leaderNodeStatus(name)
		if ok && !entry.Removed {
			continue
		}
		if ok {
			c.Eventually(name+" has left the map", func() bool {
				m := c.MapStatus()
				return m.Version > 0 && !slices.Contains(slices.Concat(m.Members, m.InSync, []string{m.Primary}), name)
			})
		}
		c.Nodes.Crash(name)
		for host, extra := range c.ExtraNodes { // the node may be registered through its clone
			if extra.Original == name && extra.Running() {
				c.Nodes.CrashExtra(host)
			}
		}
		c.Eventually(name+" is unregistered or has rejoined", func() bool { entry, ok := c.leaderNodeStatus(name); return !ok || !entry.Removed })
		c.Nodes.Wipe(name)
		c.Nodes.Start(name)
	}
}

// leaderNodeStatus returns a node's status according to the leader, retrying until there is a leader.
func (c *chaos) leaderNodeStatus(name string) (n wire.NodeStatus, ok bool) {
	c.T.Helper()
	var status wire.Cluster
	c.Eventually("a leader", func() bool { status = c.HTTP.Cluster(); return status.Leader != "" })
	i := slices.IndexFunc(status.Nodes, func(n wire.NodeStatus) bool { return n.Name == name })
	if i < 0 {
		return n, false
	}
	return status.Nodes[i], true
}
