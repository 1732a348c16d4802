package integration

import (
	"maps"
	"slices"
	"time"

	"understudy.example/pkg/testkit/memnet"
)

// hosts returns all hosts of the network, where the processes are now.
func (c *cluster) hosts() []string {
	all := slices.Collect(maps.Keys(c.extraNodes))
	for _, name := range slices.Concat(c.names(), c.monitorNames()) {
		all = append(all, c.http.host(name))
	}
	slices.Sort(all)
	return append(all, clientHost)
}

// links makes every link between two hosts like l.
func (c *cluster) links(l memnet.Link) {
	for _, a := range c.hosts() {
		for _, b := range c.hosts() {
			if a < b {
				c.link(a, b, l)
			}
		}
	}
}

// lanLinks makes the network as quick as a local one, except for a follower.
func (c *cluster) lanLinks() {
	c.links(memnet.Link{Delay: 150 * time.Microsecond, Jitter: 100 * time.Microsecond})
	if c.nodes[far] != nil {
		for _, host := range c.hosts() {
			c.link(c.http.host(far), host, farLink)
		}
	}
}

// revive makes sure that a node runs and is on the network.
func (c *cluster) revive(name string) {
	c.unfreeze(name)
	if !c.nodes[name].running() {
		c.start(name)
	}
}

// slowLinks makes every link so slow that the steps of a failover are apart.
func (c *cluster) slowLinks() {
	c.links(memnet.Link{Delay: 8 * time.Millisecond, Jitter: 4 * time.Millisecond})
}
