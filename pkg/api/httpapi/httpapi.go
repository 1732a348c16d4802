// Package httpapi serves the HTTP/JSON client API described in docs/http-api.md, translating between requests and the
// operations of package kv. Monitors, nodes and local proxies serve the same API.
//
// [API] is the handler. Start with the routes in httpapi.go, then read exchange.go for request admission and charging.
// quota.go charges response pages. key.go, list.go, state.go and watch.go each serve one path, and txn.go implements
// transactions and prefix deletion. openapi.yaml describes the API for client generators.
//
// The package may import the rest of pkg, except the library and the test helpers.
package httpapi

import (
	"context"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
)

// Paths of the default map: the whole map as one object, its key list, and transactions.
const (
	PathState = "/v1/state"
	PathKeys  = "/v1/kv"
	PathTxn   = "/v1/txn"
	keyPrefix = PathKeys + "/"
	ttlPrefix = "/v1/ttl/"
)

// PathMaps is the root of the per-map paths. It is followed by a map name, as in /v1/maps/orders/kv.
const PathMaps = "/v1/maps"

// Replicas reads from a specific replica, for the "from" parameter of [PathState].
type Replicas interface {
	// Range reads from the replica selected by from: "primary", "standby" or a node name.
	Range(ctx context.Context, from string, r *kv.RangeRequest) (*kv.RangeResult, error)
}

// Options configures an [API]. Service, Replicas and Name are required. The callbacks must be safe for concurrent use.
type Options struct {
	Service  kv.Service
	Replicas Replicas
	// ResolveMap resolves a map name to its ID. If it is nil, only the default map exists.
	ResolveMap func(name string) (protocol.MapID, error)
	// HomeMap is the name of the map for paths that name none, such as /v1/kv. Empty means the default map.
	HomeMap string
	// RefreshMap returns nil once ResolveMap reflects the monitor leader's state for name as of the call. It is nil if
	// ResolveMap is never stale.
	RefreshMap func(ctx context.Context, name string) error
	Users      *access.Users // authorizes each request; nil allows everything
	Name       string        // this process's name
	// Observe, if not nil, is called for each completed request. node is the node whose replica served it, or "".
	Observe func(operation string, status int, node string, latency time.Duration)
	Log     zerolog.Logger
}

// API is the [http.Handler] for the paths in [Patterns]. It is safe for concurrent use.
type API struct {
	Options
	nodeHeader []string                     // header value identifying this process
	stateCache atomic.Pointer[encodedState] // the latest small whole-map response
	draining   context.Context              // canceled by Drain, which terminates all watches
	drain      context.CancelFunc
	watches    atomic.Int64 // number of open watches
}

// New returns an API that is ready to serve. It starts no goroutines.
func New(o Options) *API {
	a := &API{Options: o, nodeHeader: []string{o.Name}}
	a.draining, a.drain = context.WithCancel(context.Background())
	return a
}

// ServeHTTP implements [http.Handler].
func (a *API) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	e := exchange{API: a, w: w, r: r, start: time.Now(), operation: "other", status: http.StatusOK}
	if err := e.admitAndServe(); err != nil {
		e.fail(err)
	}
	if a.Observe != nil {
		a.Observe(e.operation, e.status, e.node, time.Since(e.start))
	}
}

// Drain terminates all current and future watches. Their clients resume on another process.
func (a *API) Drain() { a.drain() }

// Watches returns the number of open watches.
func (a *API) Watches() int64 { return a.watches.Load() }

// Patterns returns the API's routes as chi patterns.
func Patterns() []string {
	return []string{PathState, PathKeys, keyPrefix + "*", ttlPrefix + "*", PathTxn, wire.PathWatch, PathMaps + "/{map}/*"}
}

// Handles reports whether a path belongs to the API.
func Handles(path string) bool {
	return routesForPath(path) != nil || mapNameFromPath(path) != ""
}

// mapNameFromPath returns the map name in a path under [PathMaps], or "" for any other path.
func mapNameFromPath(path string) string {
	rest, ok := strings.CutPrefix(path, PathMaps+"/")
	name, _, more := strings.Cut(rest, "/")
	if !ok || !more {
		return ""
	}
	return name
}

// route is the handler for one method of a path.
type route struct {
	method    string
	operation string
	serve     func(*exchange) error
}

// The routes of each path. HEAD is served as GET.
var (
	keyRoutes = []route{
		{http.MethodGet, "get", (*exchange).getKey},
		{http.MethodPut, "put", (*exchange).putKey},
		{http.MethodPost, "post", (*exchange).postKey},
		{http.MethodDelete, "delete", (*exchange).deleteKey},
	}
	stateRoutes = []route{
		{http.MethodGet, "state", (*exchange).getState},
		{http.MethodPatch, "patch", (*exchange).patchState},
	}
	listRoutes = []route{
		{http.MethodGet, "list", (*exchange).list},
		{http.MethodDelete, "delete_prefix", (*exchange).deletePrefix},
	}
	ttlRoutes   = []route{{http.MethodGet, "ttl", (*exchange).getTTL}}
	txnRoutes   = []route{{http.MethodPost, "txn", (*exchange).postTxn}}
	watchRoutes = []route{{http.MethodGet, "watch", (*exchange).watch}}
)

// routesForPath returns the routes for a default-map path, or nil if the path is unknown.
func routesForPath(path string) []route {
	switch {
	case strings.HasPrefix(path, keyPrefix):
		return keyRoutes
	case strings.HasPrefix(path, ttlPrefix):
		return ttlRoutes
	case path == PathState:
		return stateRoutes
	case path == PathKeys:
		return listRoutes
	case path == PathTxn:
		return txnRoutes
	case path == wire.PathWatch:
		return watchRoutes
	}
	return nil
}

// methodError reports an unsupported method. It holds the routes the path does support.
type methodError []route

// Error implements error. It lists the allowed methods in the format of the Allow header.
func (m methodError) Error() string {
	var names []string
	for _, r := range m {
		names = append(names, r.method)
	}
	return strings.Join(names, ", ")
}

// FindMap returns a map's ID, or [protocol.NoMapID] and an error. It never reports a map as missing based on possibly
// stale state. The caller must authorize the user for the returned ID before revealing the error.
func (a *API) FindMap(ctx context.Context, name string) (protocol.MapID, error) {
	if a.ResolveMap == nil {
		return protocol.NoMapID, protocol.NoSuchMapError(name)
	}
	id, err := a.ResolveMap(name)
	// A user restricted to one map is rejected anyway, and could infer from the delay which other maps exist.
	if problem.CodeOf(err) == problem.NoSuchMap && a.RefreshMap != nil && a.Users.CheckRead(ctx, protocol.NoMapID) == nil {
		if err := a.RefreshMap(ctx, name); err != nil {
			return protocol.NoMapID, err
		}
		id, err = a.ResolveMap(name)
	}
	if err != nil {
		return protocol.NoMapID, err
	}
	return id, nil
}
