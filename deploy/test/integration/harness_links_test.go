package integration

import (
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
