package diagnose

import (
	"net"
	"slices"
	"strings"

	"understudy.example/pkg/transport/wire"
)

// checkPaths reports the machines to which new connections fail. One firewall usually blocks several paths, so there is
// one finding for each machine.
func (c *checker) checkPaths() {
	var reported []string
	for _, path := range c.BlockedPaths {
		host := hostname(path.Address)
		if slices.Contains(reported, host) {
			continue
		}
		reported = append(reported, host)

		var sources []string
		for _, p := range c.blockedPathsTo(host) {
			sources = append(sources, p.From)
		}
		slices.Sort(sources)

		// Any other cause, such as a full disk, would hide the firewall behind a remedy that does not open it.
		var cause *Ref
		opensHost := func(f Finding) bool { return f.Cause == nil && slices.Contains(f.blockedHosts, host) }
		if i := slices.IndexFunc(c.findings, opensHost); i >= 0 {
			cause = new(c.findings[i].root())
		}

		c.add(Finding{
			Code: ConnectionsBlocked, Subject: c.processAt(path.Address),
			Cause:    cause,
			Summary:  "new connections to " + host + " fail from " + strings.Join(slices.Compact(sources), ", "),
			Impact:   "Requests can stop when a process or a machine next restarts",
			NextStep: c.openPorts(path.Address),
		})
	}
}

func (c *checker) blockedPathsTo(host string) []wire.BlockedPath {
	return slices.DeleteFunc(slices.Clone(c.BlockedPaths), func(p wire.BlockedPath) bool { return hostname(p.Address) != host })
}

// processAt returns the node or monitor that has address, or else the cluster.
func (c *checker) processAt(address string) Subject {
	for _, n := range c.Nodes {
		if n.Address == address {
			return Subject{KindNode, n.Name}
		}
	}
	for _, m := range c.Monitors {
		if m.Address == address {
			return Subject{KindMonitor, m.Name}
		}
	}
	return clusterSubject
}

// openPorts returns the remedy for an address that accepts no connections. A path that drops large packets looks the same,
// because a TLS handshake needs some. So does an open port with a rate limit, which the probes exceed.
func (c *checker) openPorts(address string) string {
	return "Open " + c.blockedPorts(address) + " in the firewalls with no rate limit (ufw limit), or check the MTU"
}

// blockedPorts names the port of address, and the other blocked ports of that machine.
func (c *checker) blockedPorts(address string) string {
	host := hostname(address)
	ports := []string{port(address)}
	for _, p := range c.blockedPathsTo(host) {
		ports = append(ports, port(p.Address))
	}
	slices.Sort(ports)
	ports = slices.Compact(ports)

	noun := "TCP port "
	if len(ports) > 1 {
		noun = "TCP ports "
	}
	return noun + strings.Join(ports, ", ") + " of " + host
}

func hostname(address string) string {
	host, _, err := net.SplitHostPort(address)
	if err != nil {
		return address
	}
	return host
}

func port(address string) string {
	_, number, _ := net.SplitHostPort(address)
	return number
}

// isLoopback reports whether address is reachable only from its own machine. Such a cluster is for tests, so it is judged
// by its processes, and has no services.
func isLoopback(address string) bool {
	host := hostname(address)
	return host == "localhost" || host == "" || net.ParseIP(host).IsLoopback()
}

// startCommand returns the command that starts units on the machine of address, or "" if that has no services. It is not
// a restart, because the owner may paste it on the machine that is still serving.
func startCommand(address, units string) string {
	if isLoopback(address) {
		return ""
	}
	return "systemctl start " + units
}
