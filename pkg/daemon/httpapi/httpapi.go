// Package httpapi is the client API over HTTP and JSON. Monitors and nodes serve the same
// one. It translates between requests and the operations of package kv, and is the only
// place that knows their paths, headers and statuses.
package httpapi

import (
	"context"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/wire"
)

// Paths of the API.
const (
	PathState = "/v1/state"
	PathKeys  = "/v1/kv"
	keyPrefix = PathKeys + "/"
)

// PathMaps is the root of the maps: the paths above are for the default map, and those of any
// map have its name in them, as in /v1/maps/orders/kv.
const PathMaps = "/v1/maps"

// Replicas reads the copies of single replicas.
type Replicas interface {
	Range(ctx context.Context, from string, r *kv.RangeRequest) (*kv.RangeResult, error)
}

// Options are what [New] needs. Service, Replicas and Name are required.
type Options struct {
	Service  kv.Service
	Replicas Replicas
	// Maps returns the id of a map by its name; nil: there is only the default map.
	Maps   func(name string) (protocol.MapID, error)
	Users  *access.Users // checks the rights for each request; nil: everybody may do everything
	Name   string        // of this process
	Budget *quota.Budget // bounds the bodies of requests; nil: nothing does
	// Closed tells that a map has no primary now: what one client may leave waiting for it is
	// then bounded. It may be nil.
	Closed func(protocol.MapID) bool
	// Observe is told of each request that was answered. It may be nil.
	Observe func(operation string, status int, node string, took time.Duration)
	// Overloaded is called for each request that is refused because too many are under way. It may be nil.
	Overloaded func()
	Log        zerolog.Logger
}

// API is an [http.Handler] for the paths of the API.
type API struct {
	Options
	name   []string // value of the header that names this process
	state  atomic.Pointer[encoded]
	ending context.Context // ends every watch
	end    context.CancelFunc

	requests quota.Limit // to maps that have a primary
	waiting  quota.Limit // requests to maps that have none
	watches  quota.Limit
}

// New returns the API.
func New(o Options) *API {
	a := &API{
		Options: o, name: []string{o.Name},
		requests: quota.Limit{Name: "requests under way", Total: maxRequests, PerClient: maxShare},
		waiting:  quota.Limit{Name: "requests that wait for a primary", Total: maxRequests, PerClient: maxPerClient},
		watches:  quota.Limit{Name: "watches", Total: maxWatches, PerClient: maxWatchesOfOne},
	}
	if o.Closed == nil {
		a.Closed = func(protocol.MapID) bool { return false }
	}
	a.ending, a.end = context.WithCancel(context.Background())
	return a
}

// ServeHTTP implements [http.Handler].
func (a *API) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	x := exchange{API: a, w: w, r: r, began: time.Now(), operation: "other", status: http.StatusOK}
	if err := x.admit(); err != nil {
		x.fail(err)
	}
	if a.Observe != nil {
		a.Observe(x.operation, x.status, x.node, time.Since(x.began))
	}
}

// Drain ends all watches: their clients go on elsewhere.
func (a *API) Drain() { a.end() }

// Watches returns how many watches are open.
func (a *API) Watches() int64 { return int64(a.watches.Used()) }

// Patterns returns the paths of the API, as package chi writes them.
func Patterns() []string {
	return []string{PathState, PathKeys, keyPrefix + "*", wire.PathWatch, PathMaps + "/{map}/*"}
}

// Has tells whether a path belongs to the API.
func Has(path string) bool {
	return strings.HasPrefix(path, keyPrefix) || path == PathState || path == PathKeys || path == wire.PathWatch || mapOf(path) != ""
}

// mapOf returns the name of the map in a path, "" if there is none.
func mapOf(path string) string {
	rest, ok := strings.CutPrefix(path, PathMaps+"/")
	name, _, more := strings.Cut(rest, "/")
	if !ok || !more {
		return ""
	}
	return name
}

// route is one method of a path.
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
		{http.MethodDelete, "delete", (*exchange).deleteKey},
	}
	stateRoutes = []route{
		{http.MethodGet, "state", (*exchange).getState},
		{http.MethodPatch, "patch", (*exchange).patchState},
	}
	listRoutes  = []route{{http.MethodGet, "list", (*exchange).list}}
	watchRoutes = []route{{http.MethodGet, "watch", (*exchange).watch}}
)

func routesOf(path string) []route {
	switch {
	case strings.HasPrefix(path, keyPrefix):
		return keyRoutes
	case path == PathState:
		return stateRoutes
	case path == PathKeys:
		return listRoutes
	case path == wire.PathWatch:
		return watchRoutes
	}
	return nil
}

// methodError refuses a method that a path does not have.
type methodError []route

// Error implements error.
func (m methodError) Error() string {
	var names []string
	for _, r := range m {
		names = append(names, r.method)
	}
	return strings.Join(names, ", ")
}
