package coordinator

import (
	"cmp"
	"slices"
	"time"

	"understudy.example/pkg/transport/wire"
)

// Each process reports the addresses to which its new connections fail, but cannot tell a firewall from a process that
// is down. The status therefore keeps only the failures between two processes that this monitor knows to be running.

// pathSettleTime is how long after a process has returned its peers may still report the failures from its absence: a
// probe in progress, the next probe, and a round of the monitors' exchange.
const pathSettleTime = 5 * time.Second

// prober is a process that has been up for [pathSettleTime].
type prober struct {
	name, address string
	cannotConnect []string // addresses
}

// nodeProbers returns the nodes that are probers. Asynchronous standbys are not, because they may be too distant.
func (s status) nodeProbers() (probers []prober) {
	for _, n := range s.nodes {
		if n.LastContact.IsZero() || n.Down || n.Entry.Async || n.Entry.Removed || s.now.Sub(n.UpSince) < pathSettleTime {
			continue
		}
		probers = append(probers, prober{n.Entry.Name, n.Entry.Address, n.Report.CannotConnect})
	}
	return probers
}

// monitorProbers returns the monitors that are probers. c.mu must not be held.
func (c *Coordinator) monitorProbers() (probers []prober) {
	for _, report := range c.opts.Membership.ReportsOfSettled(pathSettleTime) {
		probers = append(probers, prober{report.Name, report.Address, report.CannotConnect})
	}
	return probers
}

// blockedPaths returns the failing paths among probers, sorted.
func blockedPaths(probers []prober) (paths []wire.BlockedPath) {
	for _, from := range probers {
		for _, address := range from.cannotConnect {
			if slices.ContainsFunc(probers, func(to prober) bool { return to.address == address }) {
				paths = append(paths, wire.BlockedPath{From: from.name, Address: address})
			}
		}
	}

	slices.SortFunc(paths, func(a, b wire.BlockedPath) int {
		return cmp.Or(cmp.Compare(a.Address, b.Address), cmp.Compare(a.From, b.From))
	})
	return paths
}

// ConnectFailures returns the addresses of the nodes that send heartbeats, but to which this monitor's new connections
// fail. The result is empty once the coordinator has stopped.
func (c *Coordinator) ConnectFailures() (addresses []string) {
	_ = c.submitFresh(func(time.Time) {
		for _, n := range c.rules.Nodes() {
			if n.ConnectFailed {
				addresses = append(addresses, n.Entry.Address)
			}
		}
	})
	return addresses
}
