package server

import (
	"fmt"
	"net/http"
	"strings"

	"understudy.example/pkg/daemon/page"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/transport/wire"
)

// entry is a line of the index.
type entry struct{ methods, path, does string }

func entries() []entry {
	return []entry{
		{"GET PATCH", "/v1/state", "the whole map; ?from=primary, standby or a node's name: that replica's copy"},
		{"GET", "/v1/kv", "a page of keys: ?prefix=&after=&limit="},
		{"GET PUT DELETE", "/v1/kv/*", "one key"},
		{"GET", wire.PathWatch, "the keys that begin with ?prefix=, and every change from now on; ?since=REVISION: every change after that"},
		{"GET", wire.PathMaps, "the status of all maps"},
		{"GET", wire.PathMaps + "/{name}", "the status of a map"},
		{"GET PUT PATCH DELETE", wire.PathMaps + "/{map}/*", "state, kv and watch of a map, as /v1/state, /v1/kv and /v1/watch are those of the default map"},
		{"GET", "/v1/cluster", "nodes, maps, monitors and settings now"},
		{"GET", "/v1/history", "the cluster's history"},
		{"GET", wire.PathEvents, "the primary and all later events, as server-sent events"},
		{"GET", "/v1/explain", "which nodes could take over, and why others could not"},
		{"GET", wire.PathAdopt, "the nodes' last reports, from which a lost registry could be rebuilt"},
		{"POST", "/v1/freeze", "stop this monitor's process for a while: {for}"},
		{"GET", wire.PathUsers, "all users"},
		{"GET", wire.PathClock, "this process's clock, for Understudy-Deadline: RUN.MS"},
		{"GET", "/livez", "200 while the process runs"},
		{"GET", "/readyz", "200 while this monitor can do its work, else 503 and why"},
		{"GET", "/health", "200 if this process could answer a read now, else 503, as in etcd"},
		{"GET", "/primary", "503: monitors have no copy of a map"},
		{"GET", "/replica", "the same"},
		{"GET", "/standby", "the same"},
		{"GET", "/read-only", "the same"},
		{"GET", page.PathView, "what the page shows that browsers get at /"},
		{"GET", page.PathData, "the keys that it shows"},
		{"GET", page.Files, "the scripts and styles of that page"},
		{"POST", wire.PathWaited, "for the Go library: its failed and slow requests, which the page counts"},
		{"GET", "/metrics", "metrics for Prometheus"},
		{"GET", wire.PathHeartbeat, "for nodes: heartbeats, on an upgraded connection"},
		{"POST", wire.PathProposal, "for nodes: a proposal to change an in-sync set"},
		{"POST", wire.PathMeet, "for monitors: exchange descriptions"},
		{"POST", wire.PathJoin, "for monitors: join the registry"},
		{"GET", rpc.Path, "for other processes and the Go library: client requests, on an upgraded connection"},
		{"GET", wire.PathRaft, "for monitors: the registry's stream"},
	}
}

// index lists the paths.
func index(orders string) http.HandlerFunc {
	var b strings.Builder
	b.WriteString("Understudy monitor\n\n")
	for _, e := range entries() {
		fmt.Fprintf(&b, "%-15s %-29s %s\n", e.methods, e.path, e.does)
	}
	b.WriteString("\nOrders\n\n" + orders)
	return func(w http.ResponseWriter, _ *http.Request) {
		text(w, http.StatusOK, strings.TrimSuffix(b.String(), "\n"))
	}
}
