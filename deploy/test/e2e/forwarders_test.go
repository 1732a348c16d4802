package e2e

import (
	"strings"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/internal/forward"
	"understudy.example/deploy/test/internal/netns"
)

// Kinds of traffic to a node, by sender.
const (
	peers    = "peers"
	monitors = "monitors"
)

// closedAddress is an address without a listener.
const closedAddress = "127.0.0.1:1"

// withForwarders routes all traffic between processes through forwarders. It disables encryption, because the
// forwarders inspect requests to classify them.
func withForwarders(f *fixture, o *cluster.Options) {
	o.Secure = false
	o.Route = func(from, to, address string) (string, error) {
		if from == "" && strings.HasPrefix(to, "m") {
			// Advertise a closed address in the registry, so that each node keeps using its own forwarder to the
			// monitor.
			return closedAddress, nil
		}
		forwarder, err := forward.Listen(f.t.Context(), address, func(first string) string {
			if strings.Contains(first, " /internal/stream") || strings.Contains(first, " /internal/snapshot") {
				return peers
			}
			return monitors
		})
		if err != nil {
			return "", err
		}
		f.t.Cleanup(func() { require.NoError(f.t, forwarder.Close()) })
		f.forwarders[from+">"+to] = forwarder
		return forwarder.Address(), nil
	}
}

// setMonitorLink applies one cut to a node's heartbeats and proposals, and another to the monitor's requests to it.
func (f *fixture) setMonitorLink(node string, heartbeats, assignment forward.Cut) {
	f.forwarders[node+">m1"].Set(monitors, heartbeats)
	f.forwarders[">"+node].Set(monitors, assignment)
}

var bothWays, noCut = forward.Both(), forward.Cut{}

// partitionFromMonitor partitions a node from the monitor in both directions, until healMonitor is called.
func (f *fixture) partitionFromMonitor(node string) {
	if f.net != nil {
		f.net.SetBoth("m1", node, netns.Link{Cut: true})
		return
	}
	f.setMonitorLink(node, bothWays, bothWays)
}

func (f *fixture) healMonitor(node string) {
	if f.net != nil {
		f.net.SetBoth("m1", node, netns.Link{})
		return
	}
	f.setMonitorLink(node, noCut, noCut)
}

// partitionPeers cuts all streams between nodes.
func (f *fixture) partitionPeers() {
	if f.net != nil {
		f.linkPeers(netns.Link{Cut: true})
		return
	}
	f.setPeers(bothWays)
}

// healPeers undoes partitionPeers. Data buffered in a forwarder is lost, as in an outage that outlasts the network's
// buffers.
func (f *fixture) healPeers() {
	if f.net != nil {
		f.linkPeers(netns.Link{})
		return
	}
	for _, n := range f.Nodes() {
		f.forwarders[">"+n].Break(peers)
	}
	f.setPeers(noCut)
}

// blackholeAll blackholes all existing connections between processes, leaving them half-open.
func (f *fixture) blackholeAll() {
	for i, n := range f.Nodes() {
		if f.net == nil {
			f.forwarders[">"+n].Abandon(peers)
			f.forwarders[n+">m1"].Abandon(monitors)
			continue
		}
		f.net.Abandon("m1", n)
		for _, b := range f.Nodes()[i+1:] {
			f.net.Abandon(n, b)
		}
	}
}

// linkPeers applies l to all links between nodes.
func (f *fixture) linkPeers(l netns.Link) {
	for i, a := range f.Nodes() {
		for _, b := range f.Nodes()[i+1:] {
			f.net.SetBoth(a, b, l)
		}
	}
}

func (f *fixture) setPeers(c forward.Cut) {
	for _, n := range f.Nodes() {
		f.forwarders[">"+n].Set(peers, c)
	}
}
