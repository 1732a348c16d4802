package access

import (
	"net/http"
	"slices"
	"strings"
)

// Caller is the kind of sender of a request.
type Caller uint8

// The kinds of callers.
const (
	Outsider Caller = iota
	Client          // the Go library, the command line, or a monitor that forwards a client's request
	Member          // a monitor or a node
	Checker         // a health check
)

// CallerOf returns the kind of sender of a request.
func CallerOf(r *http.Request) Caller {
	path := r.URL.Path
	switch {
	case isOpen(r.Method, path):
		return Checker
	case r.Host != MemberHost || PeerOf(r.Context()).IsStranger():
		return Outsider
	case path == heartbeat, path == clock, path != requests && strings.HasPrefix(path, internal):
		return Member
	}
	return Client
}

// endless are the paths whose requests last until their client leaves.
var endless = []permission{
	{path: "/v1/watch"},
	{path: "/v1/maps/*/watch"},
	{path: "/v1/events"},
	{path: "/v3/watch"},
	{path: "/v3/lease/keepalive"},
	{path: "/v3/lock/lock"},
	{path: "/v3/election/campaign"},
	{path: "/v3/election/observe"},
}

// EndsWithClient returns true for requests that end when the client closes its sending side. All
// others go on, because the client may still read: a write must not be cancelled then. Orders end
// because their sender may have given up. Without that, endless requests would stay for ever.
func EndsWithClient(r *http.Request) bool {
	row := permissionOf(r.Method, r.URL.Path)
	return row == nil || row.users == admins || strings.HasPrefix(row.path, internal) || IsEndless(r)
}

// IsEndless returns true for requests that last until their client leaves. Their clients come again
// if they are ended.
func IsEndless(r *http.Request) bool {
	return r.URL.Path == requests || slices.ContainsFunc(endless, func(p permission) bool { return p.covers(r.URL.Path) })
}
