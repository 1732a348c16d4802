package server

import (
	"slices"
	"time"

	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/transport/wire"
)

// The outages that are recorded per hour. Flapping proxies would otherwise soon displace the failovers from the history.
// Silent proxies have a limit of their own, because any user can forge their reports.
const (
	maxHourlyProxyOutages  = 30
	maxHourlyProxySilences = 5
)

// notReporting stands for the state of a proxy in [wire.Cluster.StaleProxies].
const notReporting = "not reporting"

// proxyEvents returns an event for each proxy whose outage has begun or ended since its last event. The history is the only
// state, so a new leader neither repeats an outage nor misses its end.
func proxyEvents(c wire.Cluster, history []registry.HistoryEvent, now time.Time) (events []registry.HistoryEvent) {
	type proxy struct{ machine, name string }
	wasDown := map[proxy]bool{}
	recent := map[bool]int{} // by whether the proxy was only silent
	for _, e := range history {
		if e.Kind == registry.KindProxyDown || e.Kind == registry.KindProxyRecovered {
			wasDown[proxy{e.Node, e.Subject}] = e.Kind == registry.KindProxyDown
		}
		if e.Kind == registry.KindProxyDown && now.Sub(e.At) < time.Hour {
			recent[slices.Contains(e.Values, notReporting)]++
		}
	}

	serves := func(p proxy) {
		if wasDown[p] {
			wasDown[p] = false
			events = append(events, registry.HistoryEvent{Kind: registry.KindProxyRecovered, Node: p.machine, Subject: p.name})
		}
	}
	fails := func(p proxy, state string, limit int) {
		if isSilent := state == notReporting; !wasDown[p] && recent[isSilent] < limit {
			wasDown[p] = true
			recent[isSilent]++
			events = append(events, registry.HistoryEvent{
				Kind: registry.KindProxyDown, Node: p.machine, Subject: p.name, Values: []string{state},
			})
		}
	}

	for _, n := range c.Nodes {
		for _, p := range n.Proxies {
			if p.State == wire.ProxyServing || p.State == wire.ProxyDisabled {
				serves(proxy{n.Name, p.Name})
			} else if diagnose.IsProxyDown(n, p) {
				fails(proxy{n.Name, p.Name}, string(p.State), maxHourlyProxyOutages)
			}
		}
	}

	// Containers behind NAT can share a label. It counts as silent while any of them is, or the events would alternate.
	isSilent := map[proxy]bool{}
	for _, p := range c.StaleProxies {
		isSilent[proxy{p.Host, p.Label()}] = true
		fails(proxy{p.Host, p.Label()}, notReporting, maxHourlyProxySilences)
	}
	for _, p := range c.Proxies {
		if id := (proxy{p.Host, p.Label()}); p.Node == "" && !isSilent[id] {
			serves(id)
		}
	}
	return events
}
