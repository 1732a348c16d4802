package integration

import (
	"fmt"
	"net/http"
	"slices"
	"syscall"
	"time"

	"understudy.example/pkg/transport/wire"
)

// allocateOperation is what a disk without room cannot do.
const allocateOperation = "journal prepare"

// sendRandomAdminRequest gives an order, or asks, whatever becomes of it.
func (c *chaos) sendRandomAdminRequest() {
	method, path, body := c.anyAdminRequest()
	c.adminAt(c.anyMonitor(), method, path, body)
}

// adminAt gives an order in the background.
func (c *chaos) adminAt(name, method, path, body string) {
	c.logs.note("an operator orders " + path + " " + body)
	c.background.Go(func() { c.http.send(method, monitorAt(name)+path, body) })
}

func (c *chaos) anyAdminRequest() (method, path, body string) {
	on := c.rng.IntN(3) == 0 // more often off: what is out does not matter any more
	switch c.rng.IntN(9) {
	case 0:
		return http.MethodPatch, "/v1/config", fmt.Sprintf(`{"paused":%t}`, on)
	case 1:
		return http.MethodPut, "/v1/nodes/" + c.anyNode() + "/maintenance", fmt.Sprintf(`{"on":%t}`, on)
	case 2:
		return http.MethodPost, "/v1/failover", fmt.Sprintf(`{"to":%q}`, c.anyNode())
	case 3:
		return http.MethodPatch, "/v1/config", fmt.Sprintf(`{"topology":%q}`, c.oneOf("star", "chain"))
	case 4:
		return http.MethodPatch, "/v1/config", fmt.Sprintf(`{"reads":%q}`, c.oneOf("primary", "spread"))
	case 5:
		return http.MethodPatch, "/v1/config", fmt.Sprintf(`{"min_copies":%d}`, 1+c.rng.IntN(2))
	case 6:
		return http.MethodDelete, "/v1/nodes/" + c.anyNode() + "?force=true", ""
	case 7:
		return http.MethodGet, c.oneOf("/v1/explain", "/v1/history", "/v1/cluster", "/v1/state?from=standby"), ""
	}
	return http.MethodPost, "/v1/switchover", fmt.Sprintf(`{"to":%q}`, c.anyNode())
}

func (c *chaos) oneOf(of ...string) string { return of[c.rng.IntN(len(of))] }

// injectDiskFault leaves a disk no room, or has it not answer for a while.
func (c *chaos) injectDiskFault(name string) {
	d := c.nodes[name].disk
	if c.rng.IntN(2) == 0 {
		c.logs.note(name + " has no room")
		d.FailAlways(allocateOperation, syscall.ENOSPC)
		return
	}
	length := time.Duration(c.rng.Int64N(int64(3 * time.Second)))
	c.logs.note(fmt.Sprintf("the disk of %s stalls for %s", name, length))
	release := d.Stall("journal sync")
	c.background.Go(func() {
		time.Sleep(length)
		release()
	})
}

// restart starts a node anew, quicker than it is missed or not, with another
// priority. It may be told to stop first.
func (c *chaos) restart(name string) {
	if c.nodes[name].running() {
		if c.rng.IntN(2) == 0 {
			c.logs.note(name + " is told to stop")
			c.nodes[name].cancel()
			time.Sleep(time.Duration(c.rng.Int64N(int64(400 * time.Millisecond))))
		}
		c.crash(name)
	}
	c.priorities[name] = 1 + c.rng.IntN(100)
	c.revive(name)
}

// changeMonitors removes a monitor and adds it again, or has one lose its disk while
// all others are voters.
func (c *chaos) changeMonitors() {
	name := c.anyMonitor()
	switch {
	case len(c.monitors) == 1:
	case c.monitorsLeave && c.ready(name):
		c.adminAt(c.anyMonitor(), http.MethodDelete, wire.PathMonitors+"/"+name, "")
	case c.monitorsLeave:
		c.addMonitor(name)
	case !slices.ContainsFunc(c.monitorNames(), func(n string) bool { return !c.ready(n) }):
		c.crashMonitorOf(name)
		c.logs.note(name + " loses its disk")
		c.wipeMonitor(name)
		c.startMonitorOf(name)
	}
}

func (c *chaos) addMonitor(name string) {
	c.adminAt(c.anyMonitor(), http.MethodPost, wire.PathMonitors, c.addMonitorBody(name))
}

// readdMonitors waits until all monitors are voters, those again that were removed.
// One of these may say for a moment that it is ready.
func (c *chaos) readdMonitors() {
	c.t.Helper()
	for _, name := range c.monitorNames() {
		c.eventually(name+" is a voter", func() bool {
			view := c.http.cluster()
			if slices.ContainsFunc(view.Monitors, func(m wire.MonitorStatus) bool { return m.Name == name }) {
				return true
			}
			if view.Leader != "" {
				c.http.send(http.MethodPost, monitorAt(view.Leader)+wire.PathMonitors, c.addMonitorBody(name))
			}
			return false
		})
	}
	c.waitReady(c.monitorNames()...)
}

func (c *cluster) addMonitorBody(name string) string {
	return fmt.Sprintf(`{"name":%q,"address":%q}`, name, c.http.advertised(monitorAt(name)))
}

// changeUnderReads changes the primary while every node is read from all the time:
// some questions reach the new one before it serves.
func (c *chaos) changeUnderReads() {
	for _, name := range c.names() {
		c.background.Go(func() {
			for range 20 {
				c.http.get(address(name), sharedPrefix+"0")
				time.Sleep(time.Millisecond / 4)
			}
		})
	}
	c.http.send(http.MethodPost, monitorAt(c.anyMonitor())+c.oneOf("/v1/switchover", "/v1/failover"), "{}")
}

// waitReplacementsKnown waits until no node knows another by a data directory that was wiped. An adoption would miss
// that directory, and need force.
func (c *chaos) waitReplacementsKnown() {
	c.t.Helper()
	c.eventually("the nodes know each other's data directories", func() bool {
		known := c.http.cluster()
		for _, name := range c.names() {
			hb, err := c.http.heartbeat(name)
			isOutdated := func(n wire.NodeStatus) bool {
				u, knows := hb.Knows[n.Name]
				return (knows && u != n.UUID) || (n.Name == name && hb.UUID != n.UUID)
			}
			if err != nil || slices.ContainsFunc(known.Nodes, isOutdated) {
				return false
			}
		}
		return true
	})
}

// rebuildFromPrimary rebuilds a lost registry from the nodes. All are there, so that
// nothing has to be forced.
func (c *chaos) rebuildFromPrimary() {
	c.t.Helper()
	c.eventually("the registry is rebuilt", func() bool {
		for _, name := range c.names() {
			if hb, err := c.http.heartbeat(name); err == nil && len(hb.Maps) > 0 && hb.Maps[0].Serving {
				return c.rebuild(name, false).code() == ""
			}
		}
		return false
	})
}

// resetAdminState ends whatever operators have begun.
func (c *chaos) resetAdminState() {
	c.t.Helper()
	c.eventually("orders are taken", func() bool {
		ok := c.admin(http.MethodPatch, "/v1/config", fmt.Sprintf(`{"paused":false,"min_copies":1,"topology":%q}`, c.topology)).code() == ""
		for _, n := range c.http.cluster().Nodes {
			if n.Maintenance && !n.Removed {
				ok = c.admin(http.MethodPut, "/v1/nodes/"+n.Name+"/maintenance", `{"on":false}`).code() == "" && ok
			}
		}
		return ok
	})
}

// rejoin has who was removed for good join anew, with an empty disk.
func (c *chaos) rejoin() {
	c.t.Helper()
	for _, name := range c.names() {
		entry, known := c.entry(name)
		if known && !entry.Removed {
			continue
		}
		if known {
			c.eventually(name+" is out", func() bool {
				g := c.mapStatus()
				return g.Version > 0 && !slices.Contains(slices.Concat(g.Members, g.InSync, []string{g.Primary}), name)
			})
		}
		c.crash(name)
		for host, s := range c.extraNodes { // the cluster may know the node by its copy
			if s.of == name && s.running() {
				c.crashExtraNode(host)
			}
		}
		c.eventually(name+" is forgotten, or has joined anew", func() bool { entry, known := c.entry(name); return !known || !entry.Removed })
		c.wipe(name)
		c.start(name)
	}
}

// entry returns a node as the leading monitor shows it. A cluster that is not shown
// has to be asked for again.
func (c *chaos) entry(name string) (n wire.NodeStatus, known bool) {
	c.t.Helper()
	var view wire.Cluster
	c.eventually("a leader", func() bool { view = c.http.cluster(); return view.Leader != "" })
	i := slices.IndexFunc(view.Nodes, func(n wire.NodeStatus) bool { return n.Name == name })
	if i < 0 {
		return n, false
	}
	return view.Nodes[i], true
}
