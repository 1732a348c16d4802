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
	for _, name := range slices.Concat(c.names(), c.monitorNames()) {
		all = append(all, c.http.host(name))
	}
	slices.Sort(all)
	return append(all, clientHost)
}

// links applies l to every pair of hosts.
func (c *cluster) links(l memnet.Link) {
	for _, a := range c.hosts() {
		for _, b := range c.hosts() {
			if a < b {
				c.link(a, b, l)
			}
		}
	}
}

// lanLinks gives all links LAN latency, except those of the asynchronous standby.
func (c *cluster) lanLinks() {
	c.links(memnet.Link{Delay: 150 * time.Microsecond, Jitter: 100 * time.Microsecond})
	if c.nodes[far] != nil {
		for _, host := range c.hosts() {
			c.link(c.http.host(far), host, farLink)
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

// slowLinks adds enough latency to separate the steps of a failover in time.
func (c *cluster) slowLinks() {
	c.links(memnet.Link{Delay: 8 * time.Millisecond, Jitter: 4 * time.Millisecond})
}
