package framework

import (
	"errors"
	"net"
	"net/netip"
	"slices"

	"understudy.example/client/operations/host"
	"understudy.example/client/operations/setup"
)

// monitorDownAdvice is the remedy shown on a configured machine if no monitor responds.
const monitorDownAdvice = "see systemctl status understudy-monitor on its machine. " +
	"Failover is unavailable until it is running. For the last known state, run understudy status on a running node. " +
	"If the monitor is permanently lost, see understudy help init"

// LoadMachineSettings loads the addresses and the secret from this machine's settings, unless flags or environment
// variables override them. m may be nil.
func (g *GlobalFlags) LoadMachineSettings(m host.Machine, env func(string) string, r Route) error {
	hasAddresses := g.MonitorFlag != "" || env(EnvMonitor) != ""
	hasLogin := g.SecretFile != "" || g.User != "" || g.Changed["secret-file"]
	if m == nil || g.LoginFile != "" || (hasAddresses && hasLogin) {
		return nil
	}

	access, err := setup.LoadAccess(m.Root())
	if errors.Is(err, setup.ErrNotRoot) && (hasAddresses || hasLogin) {
		return nil
	}
	if err != nil {
		return err
	}

	if !hasAddresses && len(access.Monitors) > 0 {
		g.Addresses = addressesFor(r, access)
		g.advice = monitorDownAdvice
	}

	// A loopback cluster other than the machine's own is a trial cluster, with a different secret or none.
	isLocalTestCluster := func(address string) bool {
		host, _, _ := net.SplitHostPort(address)
		ip, _ := netip.ParseAddr(host)
		return (host == "localhost" || ip.IsLoopback()) && address != access.Node && !slices.Contains(access.Monitors, address)
	}
	if !hasLogin && (!hasAddresses || !slices.ContainsFunc(g.Addresses, isLocalTestCluster)) {
		g.SecretFile = access.SecretFile
	}
	return nil
}

// addressesFor returns the cluster's addresses for a route, in order of preference.
func addressesFor(r Route, access setup.Access) []string {
	switch {
	case r == ToLocalNode && access.Node != "":
		return append([]string{access.Node}, access.Monitors...)
	case r == ToAny && access.Node != "":
		return append(access.Monitors, access.Node)
	}
	return access.Monitors
}
