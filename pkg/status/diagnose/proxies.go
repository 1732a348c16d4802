package diagnose

import (
	"fmt"

	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/transport/wire"
)

// checkProxies reports the proxies on which an application cannot rely.
func (c *checker) checkProxies() {
	for _, n := range c.Nodes {
		for _, p := range n.Proxies {
			if IsProxyDown(n, p) {
				c.add(c.proxyFinding(n, p))
			}
		}
	}

	if c.SourceNode == "" { // Not every proxy reports to a node.
		c.checkSilentProxies()
	}
}

// maxSilentProxies is how many silent proxies get a finding each. A deployment can retire hundreds.
const maxSilentProxies = 3

// checkSilentProxies reports the proxies that no node checks, and that have stopped reporting.
func (c *checker) checkSilentProxies() {
	if n := len(c.StaleProxies); n > maxSilentProxies {
		first := c.StaleProxies[0]
		c.add(Finding{
			Code: ProxySilent, Subject: clusterSubject,
			Summary:  fmt.Sprintf("the proxy %s on %s and %d others have stopped reporting", first.Label(), first.Host, n-1),
			Impact:   "Unless they were retired, their applications have no store on those hosts",
			NextStep: "Restart those under stale_proxies, or wait an hour if they were retired",
			Command:  "understudy status -o json",
		})
		return
	}

	for _, p := range c.StaleProxies {
		name := p.Label() + " on " + p.Host
		c.add(Finding{
			Code: ProxySilent, Subject: Subject{KindProxy, name},
			Summary:  "the proxy " + name + " has stopped reporting",
			Impact:   "Unless it was retired, its application has no store on that host",
			NextStep: "Restart it on " + p.Host + ", or wait an hour if it was retired",
		})
	}
}

// IsProxyDown reports whether the proxy p on n's machine raises [ProxyDown].
func IsProxyDown(n wire.NodeStatus, p wire.ProxyStatus) bool {
	// Stopping or reconfiguring the application is what maintenance is for.
	isPlanned := n.Maintenance && (p.State == wire.ProxyUnused || p.State == wire.ProxyRejecting)
	return p.State.IsFault() && !isPlanned
}

func (c *checker) proxyFinding(n wire.NodeStatus, p wire.ProxyStatus) Finding {
	proxy := "the proxy " + p.Name + " on " + n.Name
	f := Finding{
		Code: ProxyDown, Subject: Subject{KindProxy, proxyunit.User(p.Name, n.Name)},
		Summary:  proxy + " does not respond",
		Impact:   "Its application has no store on that machine",
		NextStep: "Rerun its installer on " + hostname(n.Address),
		Command:  "understudy proxy --install " + p.Name,
	}

	switch p.State {
	case wire.ProxyUnresponsive, wire.ProxyServing, wire.ProxyUnchecked: // Only the first is a fault.
	case wire.ProxyFailing:
		f.Summary = proxy + " cannot log in or read its map"
		f.Impact = "Its application has no store on that machine, or loses it at the next restart"
		if causes := c.findings.WithTraits(BlocksClients); len(causes) > 0 {
			f.Cause = new(causes[0].root())
		}
	case wire.ProxyRestarting:
		f.Summary = proxy + " keeps restarting"
		f.Impact = "Each restart closes its application's connections"
		f.NextStep = "On " + hostname(n.Address) + ", fix the cause that the proxy's journal shows, and rerun its installer"
	case wire.ProxyDisabled:
		f.Summary = proxy + " is not enabled at boot"
		f.Impact = "Its application has no store on that machine after the next reboot"
	case wire.ProxyUnused:
		f.Summary = proxy + " is not used by its Compose project"
		f.Impact = "The project is stopped on that machine, or writes to its old Redis instead of the cluster"
		f.NextStep = "On " + hostname(n.Address) + ", run this in the project's directory, with its override last"
		f.Command = "docker compose -f FILE -f OVERRIDE up -d"
	case wire.ProxyRejecting:
		f.Summary = proxy + " rejects its application's password"
		f.NextStep = "On " + hostname(n.Address) + ", restart the application with the URL in this file"
		f.Command = "cat " + proxyunit.InstanceFor(p.Name).ConfigFile("redis.env")
		if p.Relay == wire.RelayPassword {
			f.NextStep = "On " + hostname(n.Address) + ", put the password that the Compose project sends in a file, and add it"
			f.Command = "understudy proxy --rotate " + p.Name + " --compose-password-file FILE"
		}
	case wire.ProxyMissing:
		f.Summary = proxy + " is not installed"
		f.NextStep = "Install it on " + hostname(n.Address) + " with its old flags, " +
			"as in /usr/share/understudy/docs/disaster-recovery.md"

		// Without these flags, the status would be healthy while the project runs a Redis of its own.
		if flags := c.composeFlags(p.Name); flags != "" {
			f.NextStep = "On " + hostname(n.Address) + ", run this in the Compose project's directory, and then start the project"
			f.Command += flags
		}
	}

	// The installer would create an empty map, and the status would be healthy.
	if p.DeletedMap != "" {
		f.Summary = proxy + " has no data, because map " + p.DeletedMap + " was deleted"
		f.NextStep = "Restore the map from a backup. If the application is gone for good, remove the proxy instead"
		f.Command = "understudy backup restore BACKUP --map " + p.DeletedMap
		f.Cause = nil
	}
	return f
}

// composeFlags returns the installer's flags for the named proxy's Compose project, or "" if no machine has one.
func (c *checker) composeFlags(name string) string {
	for _, n := range c.Nodes {
		for _, p := range n.Proxies {
			switch {
			case p.Name != name:
			case p.Relay == wire.RelayPassword:
				return " --compose SERVICE --compose-password-file FILE"
			case p.Relay == wire.RelayNoPassword:
				return " --compose SERVICE --compose-no-password"
			}
		}
	}
	return ""
}
