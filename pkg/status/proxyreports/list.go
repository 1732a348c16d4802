package proxyreports

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
)

// List returns the values of [wire.Cluster.Proxies] and [wire.Cluster.StaleProxies] for c. users may be nil.
func (s *Store) List(c wire.Cluster, users *access.Users) (proxies, stale []wire.ProxyActivity) {
	var known protocol.Users
	if users != nil {
		known = users.List()
	}

	now := time.Now()
	return listProxies(c, known, s.current(now), now)
}

// listProxies combines the installed proxies with the reports. It omits those whose map is unknown, and reorders reports.
func listProxies(
	c wire.Cluster, users protocol.Users, reports []report, now time.Time,
) (proxies, stale []wire.ProxyActivity) {
	mapNames := map[protocol.MapID]string{}
	for _, m := range c.Maps {
		mapNames[m.Map] = m.Name
	}

	// An installed proxy has a user of its own, whose grant reveals the map even if the proxy is down.
	installed := installedProxies(c.Nodes)
	for name, p := range installed {
		i, exists := users.Find(name)
		if exists && len(users.List[i].Grants) == 1 && users.List[i].Grants[0].Map != protocol.AllMaps {
			p.Map = mapNames[users.List[i].Grants[0].MapID]
			installed[name] = p
		}
	}

	// If an installed proxy has moved to another address, it has two reports, and the later one must prevail.
	slices.SortFunc(reports, func(a, b report) int { return a.at.Compare(b.at) })
	for _, r := range reports {
		p, isInstalled := installed[r.user]
		p.Map = mapNames[r.Map]
		p.User = r.user
		p.Host = r.host
		p.Access = r.Access
		p.Traffic = &r.Traffic

		_, hasUser := users.Find(r.user)
		switch {
		case !r.isStale(now) && isInstalled:
			installed[r.user] = p
		case !r.isStale(now):
			proxies = append(proxies, p)
		case isInstalled: // Its node reports its state.
		case r.Access.Service != "" && !hasUser: // understudy proxy --remove has revoked the user.
		default:
			p.Traffic = &wire.ProxyTraffic{Port: r.Traffic.Port}
			p.LastReport = r.at
			stale = append(stale, p)
		}
	}

	proxies = slices.AppendSeq(proxies, maps.Values(installed))
	return sortedWithMap(proxies), sortedWithMap(stale)
}

// sortedWithMap sorts proxies in place, and returns those whose map is known.
func sortedWithMap(proxies []wire.ProxyActivity) []wire.ProxyActivity {
	proxies = slices.DeleteFunc(proxies, func(p wire.ProxyActivity) bool { return p.Map == "" })
	slices.SortStableFunc(proxies, compareProxies)
	return proxies
}

// installedProxies returns the proxies of the nodes' machines, by user. A node that is down lists none, so it is assumed
// to have those of the other nodes. The caller drops any that have neither a user nor a report.
func installedProxies(nodes []wire.NodeStatus) map[string]wire.ProxyActivity {
	installed := map[string]wire.ProxyActivity{}
	add := func(name, node string, state wire.ProxyState) {
		user := proxyunit.User(name, node)
		installed[user] = wire.ProxyActivity{Name: name, Node: node, State: state, User: user}
	}

	names := map[string]bool{}
	for _, n := range nodes {
		for _, p := range n.Proxies {
			add(p.Name, n.Name, p.State)
			names[p.Name] = true
		}
	}
	for _, n := range nodes {
		if n.State == protocol.StateUnreachable && !n.Removed {
			for name := range names {
				add(name, n.Name, wire.ProxyUnchecked)
			}
		}
	}
	return installed
}

// compareProxies orders proxies by map, and then by machine.
func compareProxies(a, b wire.ProxyActivity) int {
	order := cmp.Or(
		cmp.Compare(a.Map, b.Map),
		cmp.Compare(a.Machine(), b.Machine()),
		cmp.Compare(a.User, b.User),
	)
	if order != 0 || a.Traffic == nil || b.Traffic == nil {
		return order
	}
	return cmp.Or(cmp.Compare(a.Traffic.Port, b.Traffic.Port), cmp.Compare(a.Access.Socket, b.Access.Socket))
}
