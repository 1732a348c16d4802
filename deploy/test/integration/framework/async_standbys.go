package framework

import (
	"strings"
	"time"

	appnode "understudy.example/appnode/server"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
)

// AsyncName is the name of the first asynchronous standby.
const AsyncName = "far"

// WANLink has an 80 ms round trip and 20 Mbit/s of bandwidth.
var WANLink = memnet.Link{Delay: 40 * time.Millisecond, Rate: 2_500_000}

// WithAsyncStandbys returns options for two nodes. Any node added later whose name starts with "far" is an asynchronous
// standby.
func WithAsyncStandbys(secret bool) Options {
	return Options{Nodes: 2, Replicas: 2, Secret: secret, Node: func(name string, o *appnode.Options) {
		o.Async = strings.HasPrefix(name, AsyncName)
	}}
}

// WithChainTopology returns o with the chain topology, in which standbys replicate from one another.
func WithChainTopology(o Options) Options {
	baseSettings := o.Settings
	o.Settings = func(s *protocol.Settings) {
		if baseSettings != nil {
			baseSettings(s)
		}
		s.Topology = protocol.Chain
	}
	return o
}

// WaitChained waits until every in-sync standby except the first replicates from another standby.
func (c *Cluster) WaitChained() {
	c.T.Helper()
	c.Eventually("the chain forms", func() bool {
		status, relayed := c.HTTP.Cluster(), 0
		if len(status.Maps) != 1 {
			return false
		}
		for _, n := range status.Nodes {
			for _, m := range n.Maps {
				if m.Upstream != "" && m.Upstream != status.Maps[0].Primary {
					relayed++
				}
			}
		}
		return relayed == len(status.Maps[0].InSync)-2
	})
}
