package server

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/go-chi/chi/v5"

	"understudy.example/pkg/api/endpoint"
	"understudy.example/pkg/api/uiserver"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/status/proxyreports"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/heartbeat"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// apiCoordinator is the part of the coordinator used by the handlers. Implementations must be safe for concurrent use.
type apiCoordinator interface {
	// Heartbeat processes a heartbeat received on conn and returns the current assignment. It never blocks on disk I/O.
	Heartbeat(conn any, hb *wire.Heartbeat) (*wire.Assignment, error)
	// ConnClosed reports that a heartbeat connection was closed.
	ConnClosed(conn any)
	// Propose applies a primary's proposal to the registry.
	Propose(ctx context.Context, p *wire.Proposal) (wire.ProposalResponse, error)
	// Cluster returns the current status, and History returns past events.
	Cluster() wire.Cluster
	History() registry.History
	// Latest returns the primary of every map and the history, oldest event first. The caller must not modify them. The
	// channel is closed on the next change, and is nil once the monitor has stopped.
	Latest() ([]wire.PrimaryEvent, []registry.HistoryEvent, <-chan struct{})
	// Explain reports which nodes are eligible for promotion, and why the others are not.
	Explain() (wire.Explain, error)
	// Evidence returns the nodes' reports, from which a lost registry could be rebuilt.
	Evidence() (wire.Evidence, error)
	// MapStatus returns the status of the named map.
	MapStatus(name string) (wire.MapStatus, error)
	// Users returns all users, without their passwords.
	Users() wire.Users
	// Ready returns an error if this monitor is not ready.
	Ready() error
}

// apiMembership is the part of the membership used by the handlers. Implementations must be safe for concurrent use.
type apiMembership interface {
	// AtLeader runs next on the leader, forwarding the request if necessary.
	AtLeader(next http.Handler) http.Handler
	// RefreshMap waits until this monitor and the leader agree on which map, if any, name refers to.
	RefreshMap(ctx context.Context, name string) error
	// IsInQuorum reports whether this monitor would learn of a failover.
	IsInQuorum() bool
	// LocalReport returns this monitor's status. QueryPeer returns it in exchange for a peer's.
	LocalReport() wire.MonitorReport
	QueryPeer(report wire.MonitorReport) wire.MonitorReport
	// Join admits a monitor at its own request. It succeeds only on the leader.
	Join(ctx context.Context, report wire.MonitorReport) error
	// HandleNodeHeartbeat reports an accepted heartbeat. It does not block.
	HandleNodeHeartbeat(node *protocol.NodeReport)
	// TestBucket returns an error unless the bucket is reachable from this monitor and passes the conformance test.
	TestBucket(ctx context.Context, url string) error
}

// apiOptions holds the dependencies of [addRoutes].
type apiOptions struct {
	Coordinator apiCoordinator
	Membership  apiMembership
	Raft        http.Handler  // accepts Raft connections from other monitors
	Users       *access.Users // authorizes access to maps; nil allows everything
	Requests    *requestTotals
	Proxies     *proxyreports.Store
	Admin       string             // index lines for the admin requests
	AddGrowth   func(wire.Cluster) // completes the status

	OnLibraryFailures func(n uint64) // called for each report of the Go library
}

// api implements the monitor-specific HTTP handlers. Handlers for nodes and peers are in routes_internal.go, the
// event stream is in events.go, and the local proxies' reports are in proxy_reports.go.
type api struct {
	*endpoint.Router
	users       *access.Users
	coordinator apiCoordinator
	membership  apiMembership
	requests    *requestTotals
	receiver    heartbeat.Receiver
	addGrowth   func(wire.Cluster)

	proxyReports      *proxyreports.Store
	startedAt         time.Time
	onLibraryFailures func(n uint64)
}

// addRoutes registers all monitor routes except admin requests. A new route also needs an entry in indexEntries and a
// permission in pkg/transport/access/permissions.go.
func addRoutes(r *endpoint.Router, o apiOptions) {
	a := &api{Router: r, coordinator: o.Coordinator, membership: o.Membership, users: o.Users, requests: o.Requests}
	a.onLibraryFailures = o.OnLibraryFailures
	a.addGrowth = o.AddGrowth
	a.proxyReports = o.Proxies
	a.startedAt = time.Now()
	r.NotFoundHint = ": GET / lists all paths"
	r.Get(wire.PathHeartbeat, a.heartbeats)
	r.Get(wire.PathClusterStatus, serveValue(a, a.status))
	r.Get("/v1/history", serveValue(a, a.coordinator.History))
	r.Get(wire.PathMaps, a.reply(a.maps))
	r.Get(wire.PathMaps+"/{name}", a.reply(a.mapStatus))
	r.Get(wire.PathUsers, serveValue(a, a.coordinator.Users))
	r.Get(wire.PathEvents, a.events)
	r.Post(wire.PathClientReport, a.reply(a.clientReport))
	r.Post(wire.PathProxyReport, a.reply(a.proxyReport))
	r.Post(wire.PathQueryPeer, a.reply(a.queryPeer))
	r.Post(wire.PathTestBucket, a.reply(a.testBucket))
	r.Method(http.MethodGet, wire.PathRaft, o.Raft)
	r.Group(func(r chi.Router) {
		r.Use(a.membership.AtLeader)
		r.Post(wire.PathJoin, a.reply(a.join))
		r.Post(wire.PathProposal, a.reply(a.propose))
		r.Get("/v1/explain", serveResult(a, a.coordinator.Explain))
		r.Get(wire.PathRebuild, serveResult(a, a.coordinator.Evidence))
	})

	r.AddCheck("/livez", serveLiveness)
	r.AddCheck("/readyz", a.ready)
	for _, path := range []string{"/primary", "/replica", "/standby", "/read-only"} {
		r.AddCheck(path, a.noReplica)
	}
	r.Options("/", serveLiveness)
	r.Get(uiserver.Path, uiserver.Index(a.users, index(o.Admin)))
	r.Get(webui.PathView, a.uiStatus)
}

// reply returns a handler that responds with get's result as JSON, or with its error.
func (a *api) reply(get func(http.ResponseWriter, *http.Request) (any, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		v, err := get(w, r)
		a.RespondOrFail(w, r, v, err)
	}
}

// serveValue is like reply, for a function that takes no request and cannot fail.
func serveValue[A any](a *api, get func() A) http.HandlerFunc {
	return a.reply(func(http.ResponseWriter, *http.Request) (any, error) { return get(), nil })
}

// serveResult is like reply, for a function that takes no request.
func serveResult[A any](a *api, get func() (A, error)) http.HandlerFunc {
	return a.reply(func(http.ResponseWriter, *http.Request) (any, error) { return get() })
}

// maps lists the maps that the user may read.
func (a *api) maps(_ http.ResponseWriter, r *http.Request) (any, error) {
	status := a.status()
	if a.users.CheckReadAll(r.Context()) == nil { // A grant for a map does not reveal from where it is used.
		addProxyHosts(status)
	}
	return slices.DeleteFunc(status.Maps, func(m wire.MapStatus) bool {
		return a.users.CheckRead(r.Context(), m.Map) != nil
	}), nil
}

// mapStatus returns the status of one map. A user restricted to a single map gets the same error for every other name,
// whether or not that map exists, so that map names cannot be enumerated.
func (a *api) mapStatus(_ http.ResponseWriter, r *http.Request) (any, error) {
	name, err := endpoint.PathName(r)
	if err != nil {
		return nil, err
	}
	status, err := a.visibleMap(name)
	if problem.CodeOf(err) == problem.NoSuchMap && a.users.CheckRead(r.Context(), protocol.NoMapID) == nil {
		if err = a.membership.RefreshMap(r.Context(), name); err == nil {
			status, err = a.visibleMap(name)
		}
	}
	id := status.Map
	if code := problem.CodeOf(err); code == problem.NoSuchMap || code == problem.NoLeader {
		id = protocol.NoMapID
	}
	if rejection := a.users.CheckRead(r.Context(), id); rejection != nil && (err == nil || id == protocol.NoMapID) {
		return nil, rejection
	}
	return status, err
}

// visibleMap returns the status of a map, or an error if it is hidden by a restore.
func (a *api) visibleMap(name string) (wire.MapStatus, error) {
	status, err := a.coordinator.MapStatus(name)
	if err != nil {
		return status, err
	}
	return status, protocol.MapConfig{Name: name, Hidden: status.Hidden}.CheckVisible()
}

// uiStatus serves the web UI's status data. It forwards the request to the leader, which has the most accurate status.
// If there is no leader, it serves the local status, because that is when the UI matters most.
func (a *api) uiStatus(w http.ResponseWriter, r *http.Request) {
	status := a.status()
	if status.Leader != a.Process.Name && status.Leader != "" && r.Header.Get(wire.HeaderForwarded) == "" {
		w.Header().Set(webui.HeaderViaMonitor, a.Process.Name)
		a.membership.AtLeader(http.HandlerFunc(a.uiStatus)).ServeHTTP(w, r)
		return
	}
	perms := uiserver.UserPermissions(r.Context(), a.users)
	v := uiserver.NewStatus(a.Process.Name, status, perms)
	v.Starting = time.Since(a.startedAt) < startupTime && isIncomplete(status)
	if perms.All { // The totals cover requests to all maps.
		v.LastHour = a.requests.summary()
		v.Changes = a.requests.changes.Update(a.coordinator.History(), a.requests)
	}
	a.Respond(w, r, http.StatusOK, v)
}

// startupTime is how long a monitor may take to load the registry, elect a leader and hear from the nodes.
const startupTime = 5 * time.Second

// isIncomplete reports whether c lacks what a monitor learns when it starts.
func isIncomplete(c wire.Cluster) bool {
	isUnheard := func(n wire.NodeStatus) bool { return n.HeartbeatAgeMS < 0 && !n.Async }
	return c.Cluster == "" || c.Leader == "" || slices.ContainsFunc(c.Nodes, isUnheard)
}

// serveLiveness is the liveness check. It always succeeds.
func serveLiveness(w http.ResponseWriter, _ *http.Request) { writeText(w, http.StatusOK, "alive") }

// readiness is the response to GET /readyz.
type readiness struct {
	Ready  bool   `json:"ready"`
	Reason string `json:"reason,omitempty"` // why the monitor is not ready
}

// ready is the readiness check.
func (a *api) ready(w http.ResponseWriter, r *http.Request) {
	if err := a.coordinator.Ready(); err != nil {
		a.Respond(w, r, http.StatusServiceUnavailable, readiness{Reason: err.Error()})
		return
	}
	a.Respond(w, r, http.StatusOK, readiness{Ready: true})
}

// noReplica fails a load balancer's check for a primary or standby, because a monitor is neither.
func (a *api) noReplica(w http.ResponseWriter, _ *http.Request) {
	writeText(w, http.StatusServiceUnavailable, a.Process.Name+" is a monitor: it holds no replica and only forwards requests")
}

func writeText(w http.ResponseWriter, status int, text string) {
	w.Header().Set("Content-Type", "text/plain; charset=utf-8")
	w.Header().Set("Cache-Control", "no-store")
	w.WriteHeader(status)
	_, _ = fmt.Fprintln(w, text) // An error means that the client disconnected.
}

// clientReport accepts the Go library's report of failed and slow requests.
func (a *api) clientReport(w http.ResponseWriter, r *http.Request) (any, error) {
	report, err := endpoint.ReadAdminRequest[wire.ClientReport](w, r)
	if err != nil {
		return nil, err
	}
	if err := report.Check(); err != nil {
		return nil, err
	}

	user := access.UserFromContext(r.Context())
	a.requests.addLibraryReport(user, a.canWrite(user), report)
	if r.URL.RawQuery == wire.QueryLibrary {
		a.onLibraryFailures(report.Failed)
	}
	return report, nil
}

// canWrite reports whether the named user has a grant to write to some map.
func (a *api) canWrite(name string) bool {
	if a.users == nil {
		return false
	}

	users := a.users.List()
	i, found := users.Find(name)
	return found && slices.ContainsFunc(users.List[i].Grants, func(g protocol.Grant) bool {
		return g.Permission != protocol.PermRead
	})
}

// indexEntry is one line of the route index served at GET /.
type indexEntry struct{ methods, path, summary string }

func indexEntries() []indexEntry {
	return []indexEntry{
		{"GET PATCH", "/v1/state", "the whole map; ?from=primary, standby or a node's name: read from that replica"},
		{"GET DELETE", "/v1/kv", "a page of keys: ?prefix=&delimiter=&after=&limit=; delete all with a prefix: ?prefix=P&yes=P"},
		{"GET PUT POST DELETE", "/v1/kv/*", "one key; POST with ?increment=1 or ?touch=30m"},
		{"GET", "/v1/ttl/*", "the remaining TTL of a key"},
		{"POST", "/v1/txn", "update several keys conditionally: {if, then}"},
		{"GET", wire.PathWatch, "keys matching ?prefix=, then all later changes; ?since=REVISION: all changes after that revision"},
		{"GET", wire.PathMaps, "the status of all maps"},
		{"GET", wire.PathMaps + "/{name}", "the status of a map"},
		{"GET PUT PATCH POST DELETE", wire.PathMaps + "/{map}/*", "/v1/state, /v1/kv, /v1/ttl, /v1/txn and /v1/watch of a map"},
		{"GET", "/v1/openapi.yaml", "OpenAPI description of the client API"},
		{"GET", wire.PathClusterStatus, "current status of nodes, maps, monitors and settings"},
		{"GET", "/v1/history", "the cluster's history"},
		{"GET", wire.PathEvents, "the primary and all later events, as server-sent events"},
		{"GET", "/v1/explain", "which nodes could take over, and why others could not"},
		{"GET", wire.PathRebuild, "the nodes' last reports, from which a lost registry could be rebuilt"},
		{"POST", "/v1/freeze", "suspend this monitor's process temporarily: {for}"},
		{"GET", wire.PathUsers, "all users"},
		{"GET", wire.PathClock, "this process's clock, for Understudy-Deadline: RUN.MS"},
		{"GET", "/livez", "liveness: 200 while the process is running"},
		{"GET", "/readyz", "readiness: 200 if this monitor is ready, otherwise 503 with the reason"},
		{"GET", "/health", "200 if this process can serve a read, otherwise 503, as in etcd"},
		{"GET", "/primary", "503: monitors hold no replicas"},
		{"GET", "/replica", "the same"},
		{"GET", "/standby", "the same"},
		{"GET", "/read-only", "the same"},
		{"GET", webui.PathView, "status data for the web UI, which is served at /"},
		{"GET", webui.PathData, "keys for the web UI"},
		{"GET", webui.Files, "scripts and styles for the web UI"},
		{"POST", wire.PathClientReport, "for the Go library: report failed and slow requests for the web UI"},
		{"POST", wire.PathProxyReport, "for local proxies: report the Redis clients' activity for the status"},
		{"GET", "/metrics", "metrics for Prometheus"},
		{"GET", "/debug/pprof/*", "runtime profiles, with --pprof"},
		{"GET", wire.PathHeartbeat, "for nodes: heartbeats, on an upgraded connection"},
		{"POST", wire.PathProposal, "for nodes: a proposal to change an in-sync set"},
		{"POST", wire.PathQueryPeer, "for monitors: exchange status"},
		{"POST", wire.PathJoin, "for monitors: join the registry"},
		{"POST", wire.PathTestBucket, "for monitors: test a bucket before it is added"},
		{"GET", rpc.Path, "for other processes and the Go library: client requests, on an upgraded connection"},
		{"GET", wire.PathRaft, "for monitors: Raft traffic, on an upgraded connection"},
	}
}

// index returns a handler that lists all routes as text. adminRoutes contains the lines for admin requests.
func index(adminRoutes string) http.HandlerFunc {
	var b strings.Builder
	b.WriteString("Understudy monitor\n\n")
	for _, e := range indexEntries() {
		fmt.Fprintf(&b, "%-15s %-29s %s\n", e.methods, e.path, e.summary)
	}
	b.WriteString("\nAdmin requests\n\n" + adminRoutes)
	return func(w http.ResponseWriter, _ *http.Request) {
		writeText(w, http.StatusOK, strings.TrimSuffix(b.String(), "\n"))
	}
}
