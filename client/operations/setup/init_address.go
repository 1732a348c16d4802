package setup

import (
	"context"
	"net/netip"
	"slices"

	"understudy.example/client/operations/host"
	"understudy.example/pkg/transport/addrlist"
)

// defaultRouteProbe is an address reserved for documentation, so it is reached through the default route.
const defaultRouteProbe = "192.0.2.1:9"

// planAddress chooses the monitor's addresses. monitorOpts is the result of monitorOptions.
func (i *initSession) planAddress(ctx context.Context, monitorOpts Options) error {
	networks, err := i.machine.Networks()
	if err != nil {
		return err
	}

	// Choose the defaults for --listen. A replacement keeps the lost monitor's port, and its IP address if this machine
	// has it.
	host := func() (string, error) { return i.defaultHost(ctx, networks) }
	port := availablePort(i.state.node)
	if i.hasBucket() && !i.state.isNode() {
		port = secondPort // Clients use the node's port.
	}
	if oldPort := inheritedPort(monitorOpts, i.token.Monitors); oldPort != "" {
		port = firstFreePort(oldPort, addrlist.Port(i.state.node.get(keyListen)))
	}
	for _, oldAddress := range i.token.Monitors {
		if slices.ContainsFunc(networks, func(n netip.Prefix) bool { return n.Addr().String() == addrlist.Host(oldAddress) }) {
			host = func() (string, error) { return addrlist.Host(oldAddress), nil }
			port = addrlist.Port(oldAddress)
		}
	}

	listen, err := chooseListen(monitorOpts.Listen, i.state.monitor, host, port)
	if err != nil {
		return err
	}
	i.planned = i.state.monitor.with(setting{keyListen, listen})
	i.planned = i.planned.with(setting{keyAdvertise, chooseAdvertise(monitorOpts.Advertise, i.state.monitor, listen)})

	if i.replacesBothMonitors() || i.planned.hasUnknownPeer() {
		i.planned = i.planned.with(setting{keyPeers, ""})
		if i.state.hasRegistry {
			i.planned = i.planned.withUnknownPeer()
		}
	}

	if err := checkReachable(i.planned.address()); err != nil {
		return err
	}
	return i.planMove(ctx, networks)
}

// defaultHost returns the monitor's address when --listen is omitted, and prints any alternatives.
func (i *initSession) defaultHost(ctx context.Context, networks []netip.Prefix) (string, error) {
	// If there is no route, routeSource is zero and a later rule applies.
	routeSource, _ := i.machine.SourceAddr(ctx, slices.Concat(i.token.Nodes, i.token.Monitors, []string{defaultRouteProbe})[0])
	lifetimes := i.machine.Lifetimes()
	stable := func(ip netip.Addr) netip.Addr { return preferStable(ip, networks, lifetimes) }
	routeSource = stable(routeSource)
	networks = slices.DeleteFunc(slices.Clone(networks), func(n netip.Prefix) bool { return stable(n.Addr()) != n.Addr() })

	host, err := chooseMonitorHost(networks, routeSource)
	others := slices.DeleteFunc(slices.Clone(networks), func(n netip.Prefix) bool {
		return n.Addr() == host || n.Addr().Is4() != host.Is4()
	})
	if err == nil && len(others) > 0 {
		i.Printf("this machine has several addresses; the monitor will use %s. If the nodes can reach it only at one of [%s], "+
			"rerun the command with --listen IP", host, describeNetworks(others))
	}
	return host.String(), err
}

// addressChanged reports whether an existing monitor's address is changing.
func (i *initSession) addressChanged() bool {
	return i.state.hasRegistry && i.planned.address() != i.state.monitor.address()
}

// planMove authorizes the monitor's address change, unless the machine appears to be a clone of a running monitor.
func (i *initSession) planMove(ctx context.Context, networks []netip.Prefix) error {
	if !i.addressChanged() {
		return nil
	}

	oldAddress := i.state.monitor.address()
	ip, _ := netip.ParseAddr(addrlist.Host(oldAddress)) // A host name is treated as another machine.
	if !ip.IsLoopback() && !slices.ContainsFunc(networks, func(n netip.Prefix) bool { return n.Addr() == ip }) {
		if resp := i.query(ctx, oldAddress); resp.err == nil && resp.status.SourceNode == "" {
			return host.Reject("the monitor is still running at %s, so this machine may be a clone of it. "+
				"To move the monitor here, stop it there permanently, then rerun this command", oldAddress)
		}
	}

	i.planned = i.planned.with(setting{keyMovedFrom, oldAddress})
	return nil
}

// checkMonitorPort verifies that the monitor's port is free.
func (i *initSession) checkMonitorPort(ctx context.Context) error {
	if !i.ownsPort(ctx, i.state.monitor, i.planned.listen()) {
		ln, err := i.listen(ctx, i.planned.listen())
		if err != nil {
			return err
		}
		_ = ln.Close() // No connections were accepted.
	}
	return nil
}
