package server

import (
	"cmp"
	"encoding/json"
	"maps"
	"net/http"
	"net/netip"
	"slices"
	"sync"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/proxyunit"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

const (
	// proxyReportTTL is how long a report is shown. It tolerates the loss of the next one.
	proxyReportTTL = 2*wire.ProxyReportInterval + 2*time.Second
	// maxUserProxyReports limits the proxies of one user, and maxProxyReports those of all users.
	maxUserProxyReports = 100
	maxProxyReports     = 1000
)

// proxyReports holds the latest report of each local proxy. It shares no lock with the coordinator, so a flood of reports
// cannot block a heartbeat. The zero value is ready to use, and is safe for concurrent use.
type proxyReports struct {
	mu     sync.Mutex // guards latest
	latest map[proxyID]receivedReport
}

type proxyID struct {
	user  string
	runID uint64
}

// receivedReport is a report together with what the monitor knows about its sender.
type receivedReport struct {
	wire.ProxyReport
	user, host string
	at         time.Time
}

// add stores r. At a limit, it rejects a new proxy, so that a flood does not displace those that are already listed.
func (p *proxyReports) add(r receivedReport) error {
	p.mu.Lock()
	defer p.mu.Unlock()

	id := proxyID{r.user, r.RunID}
	if _, isKnown := p.latest[id]; !isKnown {
		p.expireLocked(r.at)

		ofUser := 0
		for other := range p.latest {
			if other.user == r.user {
				ofUser++
			}
		}
		if ofUser >= maxUserProxyReports || len(p.latest) >= maxProxyReports {
			return problem.Errorf(problem.TooLarge,
				"too many proxies report: the limits are %d per user and %d in total", maxUserProxyReports, maxProxyReports)
		}
	}

	if p.latest == nil {
		p.latest = map[proxyID]receivedReport{}
	}
	p.latest[id] = r
	return nil
}

// current returns the reports that have not expired, in no particular order.
func (p *proxyReports) current(now time.Time) []receivedReport {
	p.mu.Lock()
	defer p.mu.Unlock()

	p.expireLocked(now)
	return slices.Collect(maps.Values(p.latest))
}

func (p *proxyReports) expireLocked(now time.Time) {
	maps.DeleteFunc(p.latest, func(_ proxyID, r receivedReport) bool { return now.Sub(r.at) >= proxyReportTTL })
}

// proxyReport accepts a local proxy's report. It ignores unknown fields, so that later versions can add some.
func (a *api) proxyReport(w http.ResponseWriter, r *http.Request) (any, error) {
	body, err := httpx.ReadJSON(w, r, wire.MaxProxyReport)
	if err != nil {
		return nil, err
	}
	var report wire.ProxyReport
	if err := json.Unmarshal(body, &report); err != nil {
		return nil, problem.Errorf(problem.BadRequest, "invalid JSON in proxy report: %v", err)
	}

	if err := report.Traffic.Check(); err != nil {
		return nil, err
	}
	if err := a.users.CheckRead(r.Context(), report.Map); err != nil {
		return nil, err
	}
	report.Traffic.DropUnknownNames()

	received := receivedReport{ProxyReport: report, user: access.UserFromContext(r.Context()), at: time.Now()}
	if sender, err := netip.ParseAddrPort(r.RemoteAddr); err == nil {
		received.host = sender.Addr().String()
	}
	return struct{}{}, a.proxyReports.add(received)
}

// status returns the coordinator's status, with the proxies added.
func (a *api) status() wire.Cluster {
	var users protocol.Users
	if a.users != nil {
		users = a.users.List()
	}

	c := a.coordinator.Cluster()
	c.Proxies = listProxies(c, users, a.proxyReports.current(time.Now()))
	return c
}

// listProxies combines the installed proxies with the reports. It omits those whose map is unknown, and reorders reports.
func listProxies(c wire.Cluster, users protocol.Users, reports []receivedReport) []wire.ProxyActivity {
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

	// After a restart, an installed proxy has two reports, and the later one must prevail.
	slices.SortFunc(reports, func(a, b receivedReport) int { return a.at.Compare(b.at) })
	var proxies []wire.ProxyActivity
	for _, r := range reports {
		p, isInstalled := installed[r.user]
		p.Map = mapNames[r.Map]
		p.User = r.user
		p.Host = r.host
		p.Traffic = &r.Traffic

		if isInstalled {
			installed[r.user] = p
		} else {
			proxies = append(proxies, p)
		}
	}

	proxies = slices.AppendSeq(proxies, maps.Values(installed))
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
		cmp.Compare(cmp.Or(a.Node, a.Host), cmp.Or(b.Node, b.Host)),
		cmp.Compare(a.User, b.User),
	)
	if order != 0 || a.Traffic == nil || b.Traffic == nil {
		return order
	}
	return cmp.Compare(a.Traffic.Port, b.Traffic.Port)
}
