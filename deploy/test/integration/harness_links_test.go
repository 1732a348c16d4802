package integration

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"understudy.example/pkg/testkit/memnet"
)

// hosts returns the current hosts of all processes, followed by the client host.
func (c *cluster) hosts() []string {
	all := slices.Collect(maps.Keys(c.extraNodes))
	for _, name := range slices.Concat(c.nodeNames(), c.monitorNames()) {
		all = append(all, c.http.host(name))
	}
	slices.Sort(all)
	return append(all, clientHost)
}

// setAllLinks applies l to every pair of hosts.
func (c *cluster) setAllLinks(l memnet.Link) {
	for _, a := range c.hosts() {
		for _, b := range c.hosts() {
			if a < b {
				c.setLink(a, b, l)
			}
		}
	}
}

// setLANLatency gives all links LAN latency, except those of the asynchronous standby.
func (c *cluster) setLANLatency() {
	c.setAllLinks(memnet.Link{Delay: 150 * time.Microsecond, Jitter: 100 * time.Microsecond})
	if c.nodes[asyncName] != nil {
		for _, host := range c.hosts() {
			c.setLink(c.http.host(asyncName), host, wanLink)
		}
	}
}

// revive unfreezes a node and starts it if it is not running.
func (c *cluster) revive(name string) {
	c.unfreeze(name)
	if !c.nodes[name].running() {
		c.start(name)
	}
}

// setHighLatency adds enough latency to separate the steps of a failover in time.
func (c *cluster) setHighLatency() {
	c.setAllLinks(memnet.Link{Delay: 8 * time.Millisecond, Jitter: 4 * time.Millisecond})
}

func (c *cluster) partitionFromCluster(name string) {
	for _, host := range append(c.nodeNames(), c.monitorNames()...) {
		c.net.CutBoth(name, host)
	}
}

func (c *cluster) reconnect(name string) {
	for _, host := range append(c.nodeNames(), c.monitorNames()...) {
		c.net.HealBoth(name, host)
	}
}

// heal heals the network, ends maintenance and revives all nodes.
func (c *cluster) heal() {
	c.net.HealAll()
	c.setLANLatency()
	for _, n := range c.http.cluster().Nodes {
		if n.Maintenance {
			c.setMaintenance(n.Name, false)
		}
	}
	for _, name := range c.nodeNames() {
		c.revive(name)
	}
}

// isolate partitions a node from the other nodes and the first monitor.
func (c *cluster) isolate(name string) {
	for _, other := range append(c.nodeNames(), monitorName) {
		if other != name {
			c.net.CutBoth(name, other)
		}
	}
}

// closePort simulates a firewall that drops all traffic to a node's port, including on established connections.
func (c *cluster) closePort(name string) (open func()) {
	c.logs.logAction("the port of " + name + " is closed")
	host := c.http.host(name)
	c.net.ClosePorts(host)
	return func() {
		c.logs.logAction("the port of " + name + " is open")
		c.net.OpenPorts(host)
	}
}

// limitBandwidth limits every link between two nodes to rate bytes per second.
func (c *cluster) limitBandwidth(rate int) {
	c.logs.logAction(fmt.Sprintf("links between nodes carry %d bytes per second", rate))
	for _, a := range c.nodeNames() {
		for _, b := range c.nodeNames() {
			if a < b && a != asyncName && b != asyncName {
				c.setLink(c.http.host(a), c.http.host(b), memnet.Link{Delay: 200 * time.Microsecond, Rate: rate})
			}
		}
	}
}
