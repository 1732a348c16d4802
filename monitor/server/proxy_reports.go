package server

import (
	"net/http"
	"slices"

	"understudy.example/pkg/transport/wire"
)

// proxyReport accepts a local proxy's report.
func (a *api) proxyReport(w http.ResponseWriter, r *http.Request) (any, error) {
	return struct{}{}, a.proxyReports.Receive(w, r, a.users)
}

// status returns the coordinator's status, with the proxies and the maps' growth added.
func (a *api) status() wire.Cluster {
	c := a.coordinator.Cluster()
	c.Proxies, c.StaleProxies = a.proxyReports.List(c, a.users)
	a.addGrowth(c)
	return c
}

// addProxyHosts sets [wire.MapStatus.ProxyHosts] in c.
func addProxyHosts(c wire.Cluster) {
	hosts := map[string][]string{}
	for _, p := range c.Proxies {
		hosts[p.Map] = append(hosts[p.Map], p.Machine())
	}
	for i, m := range c.Maps {
		c.Maps[i].ProxyHosts = slices.Compact(hosts[m.Name]) // The proxies are sorted by machine.
	}
}
