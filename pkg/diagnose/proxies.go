package diagnose

import (
	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/transport/wire"
)

// checkProxies reports the proxies on which an application cannot rely.
func (c *checker) checkProxies() {
	for _, n := range c.Nodes {
		for _, p := range n.Proxies {
			if p.State.IsFault() {
				c.add(c.proxyFinding(n, p))
			}
		}
	}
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
	case wire.ProxyMissing:
		// Without --compose, a project would keep running its own Redis.
		f.Summary = proxy + " is not installed"
		f.NextStep = "Install it on " + hostname(n.Address) + " with its original flags, " +
			"as in /usr/share/understudy/docs/replace-machine.md"
	}
	return f
}
