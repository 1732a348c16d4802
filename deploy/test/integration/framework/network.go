package framework

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"understudy.example/pkg/daemon"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/transport/dialer"
)

// Network partitions and slows whole processes. To cut a single link, use the cluster's Net.
type Network struct{ *Cluster }

// SetProxyDistance sets the one-way delay between host and the cluster's hosts.
func (c Network) SetProxyDistance(host string, delay time.Duration) {
	for _, server := range c.Hosts() {
		c.SetLink(host, server, memnet.Link{Delay: delay, Jitter: 100 * time.Microsecond})
	}
}

func (c Network) network(name, host string) daemon.Network {
	h := c.Net.Host(host)
	d := dialer.New(h.Lookup, h.Dial)
	n := daemon.Network{Listen: h.Listen, Dial: WithoutClosingAlerts(d.Dial), Preresolve: d.Prefetch, IsMemberHost: d.IsPrefetched}
	if c.Opts.Network != nil {
		return c.Opts.Network(name, n)
	}
	return n
}

// SetLink configures both directions between two hosts.
func (c Network) SetLink(a, b string, l memnet.Link) {
	c.Net.SetLink(a, b, l)
	c.Net.SetLink(b, a, l)
}

// Hosts returns the current hosts of all processes, followed by the client host.
func (c Network) Hosts() []string {
	all := slices.Collect(maps.Keys(c.ExtraNodes))
	for _, name := range slices.Concat(c.Nodes.Names(), c.Monitors.Names()) {
		all = append(all, c.HTTP.Host(name))
	}
	slices.Sort(all)
	return append(all, ClientHost)
}

// SetAllLinks applies l to every pair of hosts.
func (c Network) SetAllLinks(l memnet.Link) {
	for _, a := range c.Hosts() {
		for _, b := range c.Hosts() {
			if a < b {
				c.SetLink(a, b, l)
			}
		}
	}
}

// SetLANLatency gives all links LAN latency, except those of the asynchronous standby.
func (c Network) SetLANLatency() {
	c.SetAllLinks(memnet.Link{Delay: 150 * time.Microsecond, Jitter: 100 * time.Microsecond})
	if c.Nodes.ByName[AsyncName] != nil {
		for _, host := range c.Hosts() {
			c.SetLink(c.HTTP.Host(AsyncName), host, WANLink)
		}
	}
}

// SetHighLatency adds enough latency to separate the steps of a failover in time.
func (c Network) SetHighLatency() {
	c.SetAllLinks(memnet.Link{Delay: 8 * time.Millisecond, Jitter: 4 * time.Millisecond})
}

// PartitionFromCluster cuts a host off from all nodes and monitors, but not from clients.
func (c Network) PartitionFromCluster(name string) {
	for _, host := range append(c.Nodes.Names(), c.Monitors.Names()...) {
		c.Net.CutBoth(name, host)
	}
}

// Reconnect undoes [Network.PartitionFromCluster].
func (c Network) Reconnect(name string) {
	for _, host := range append(c.Nodes.Names(), c.Monitors.Names()...) {
		c.Net.HealBoth(name, host)
	}
}

// Heal heals the network, ends maintenance and revives all nodes.
func (c Network) Heal() {
	c.Net.HealAll()
	c.SetLANLatency()
	for _, n := range c.HTTP.Cluster().Nodes {
		if n.Maintenance {
			c.Admin.SetMaintenance(n.Name, false)
		}
	}
	for _, name := range c.Nodes.Names() {
		c.Revive(name)
	}
}

// Isolate partitions a node from the other nodes and the first monitor.
func (c Network) Isolate(name string) {
	for _, other := range append(c.Nodes.Names(), MonitorName) {
		if other != name {
			c.Net.CutBoth(name, other)
		}
	}
}

// ClosePort simulates a firewall that drops all traffic to a node's port, including on established connections.
func (c Network) ClosePort(name string) (open func()) {
	c.Logs.LogAction("the port of " + name + " is closed")
	host := c.HTTP.Host(name)
	c.Net.ClosePorts(host)
	return func() {
		c.Logs.LogAction("the port of " + name + " is open")
		c.Net.OpenPorts(host)
	}
}

// LimitBandwidth limits every link between two nodes to rate bytes per second.
func (c Network) LimitBandwidth(rate int) {
	c.Logs.LogAction(fmt.Sprintf("links between nodes carry %d bytes per second", rate))
	for _, a := range c.Nodes.Names() {
		for _, b := range c.Nodes.Names() {
			if a < b && a != AsyncName && b != AsyncName {
				c.SetLink(c.HTTP.Host(a), c.HTTP.Host(b), memnet.Link{Delay: 200 * time.Microsecond, Rate: rate})
			}
		}
	}
}

// GigabytesPerMonth measures a host's traffic for d and extrapolates it to a month. It adds Ethernet, IP and TCP
// headers, one ACK per segment, and connection setup and teardown. The simulated network has no TCP keepalives.
func (c Network) GigabytesPerMonth(host string, d time.Duration) float64 {
	const header, month = 66, 30 * 24 * time.Hour
	before := c.Net.Traffic(host)
	time.Sleep(d)
	after := c.Net.Traffic(host)
	packets := 2*(after.Segments-before.Segments) + 7*(after.Connections-before.Connections)
	return float64(after.Bytes-before.Bytes+packets*header) * float64(month/d) / 1e9
}

// SlowLinkRate is 20 Mbit/s, at which a standby keeps up with bursts of ordinary writes.
const SlowLinkRate = 2_500_000

// BaselineLatency bounds a request without any fault, including connection setup, on the links of [Network.SetLANLatency].
const BaselineLatency = 10 * time.Millisecond

// WithLinksFor returns o with links on which maxPause is attainable. Skew can triple a LAN's delay, and the round trips of
// a first request alone then exceed BaselineLatency, for example with UNDERSTUDY_SKEW=15617 or with TLS.
func WithLinksFor(maxPause time.Duration, o Options) Options {
	o.unskewed = maxPause == BaselineLatency
	return o
}

// PartitionFromNodes partitions the given monitors from every node.
func (c Network) PartitionFromNodes(monitors ...string) {
	for _, m := range monitors {
		for _, n := range c.Nodes.Names() {
			c.Net.CutBoth(m, n)
		}
	}
}
