package setup

import (
	"net"
	"slices"
	"strconv"

	"understudy.example/pkg/transport/addrlist"
)

// This file chooses the ports of daemons that have neither --listen nor settings. They follow the other machines, because
// a cluster usually avoids the default port when its application needs it. On a new machine, that application is not
// running yet, so the port would look free.

// defaultNodePort returns the port for the named node, which will listen on host.
func (j joinFacts) defaultNodePort(name, host string) string {
	port := inheritedPort(j.options, j.referenceAddresses(name, host))
	if local := j.state.monitor.get(keyListen); port == "" && addrlist.Port(local) != secondPort { // This is the only machine.
		port = inheritedPort(j.options, []string{local})
	}
	if port == "" {
		return availablePort(j.state.monitor)
	}

	taken := []string{addrlist.Port(j.state.monitor.get(keyListen))}
	for _, m := range j.status.MonitorProcesses() {
		if m.Reachable && addrlist.Host(m.Address) == host {
			taken = append(taken, addrlist.Port(m.Address))
		}
	}
	for _, n := range j.status.Nodes {
		if isUp(n) && n.Name != name && addrlist.Host(n.Address) == host {
			taken = append(taken, addrlist.Port(n.Address))
		}
	}
	return firstFreePort(port, taken...)
}

// referenceAddresses returns the addresses whose port the named node could adopt, best first: its own or its
// predecessor's, then those of the nodes on other machines, and then those of their monitors.
func (j joinFacts) referenceAddresses(name, host string) []string {
	var others []string
	for _, n := range j.status.Nodes {
		if !n.Async { // A remote site may not run the application.
			others = append(others, n.Address)
		}
	}

	if (j.token.Bucket == Bucket{}) { // Otherwise this machine needs the monitors' port for its own monitor.
		for _, monitor := range monitorAddresses(j.status) {
			// A node on the port after its machine's monitor was only making way for it.
			displaced, _ := colocatedAddress(monitor)
			others = slices.DeleteFunc(others, func(address string) bool { return address == displaced })
			if monitor != j.state.monitor.address() { // The local monitor may advertise another host.
				others = append(others, monitor)
			}
		}
	}

	others = slices.DeleteFunc(others, func(address string) bool { return addrlist.Host(address) == host })
	return append([]string{nodeByName(j.status, name).Address}, others...)
}

// defaultMonitorAddress returns the listen address for a monitor alongside node. It copies a machine whose node has the
// same port, and otherwise uses the next port.
func (j joinFacts) defaultMonitorAddress(node nodePlan) (string, error) {
	var references []string
	for _, m := range j.status.MonitorProcesses() {
		switch neighbor := colocatedNode(j.status, m); {
		case addrlist.Port(neighbor.Address) != addrlist.Port(node.listen):
		case neighbor.Name == node.name: // This machine is being replaced.
			references = slices.Insert(references, 0, m.Address)
		default:
			references = append(references, m.Address)
		}
	}

	// An advertised address always gets the next port, so the listen address must too.
	if port := inheritedPort(j.options, references); port != "" && node.advertise == "" {
		return net.JoinHostPort(addrlist.Host(node.listen), port), nil
	}
	return colocatedAddress(node.listen)
}

// inheritedPort returns the first port among addresses that a daemon may bind, or "" if there is none. It also returns ""
// if o advertises a port, because forwarded ports do not reveal those that the daemons listen on.
func inheritedPort(o Options, addresses []string) string {
	if addrlist.Port(o.Advertise) != "" {
		return ""
	}

	for _, address := range addresses {
		if _, port, err := parseListen(":" + addrlist.Port(address)); err == nil {
			return port
		}
	}
	return ""
}

// firstFreePort returns the lowest port from start upward that is not in taken. start must be a number.
func firstFreePort(start string, taken ...string) string {
	port, _ := strconv.Atoi(start)
	for slices.Contains(taken, strconv.Itoa(port)) {
		port++
	}
	return strconv.Itoa(port)
}
