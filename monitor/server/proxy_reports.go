package server

import (
	"net/http"

	"understudy.example/pkg/transport/wire"
)

// proxyReport accepts a local proxy's report.
func (a *api) proxyReport(w http.ResponseWriter, r *http.Request) (any, error) {
	return struct{}{}, a.proxyReports.Receive(w, r, a.users)
}

// status returns the coordinator's status, with the proxies added.
func (a *api) status() wire.Cluster {
	c := a.coordinator.Cluster()
	c.Proxies, c.StaleProxies = a.proxyReports.List(c, a.users)
	return c
}
