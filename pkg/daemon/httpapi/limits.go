package httpapi

import (
	"fmt"
	"net"

	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
)

const (
	// maxRequests bounds the requests under way. Those for maps without a primary have a bound
	// of their own, so that they leave room for requests to other maps.
	maxRequests = 10_000
	// maxPerClient bounds the requests that one client address leaves waiting for the primary
	// of one map, so that others can wait, too.
	maxPerClient = maxRequests / 4
	// maxShare bounds the requests to all other maps that are under way for one client.
	maxShare = maxRequests / 2
)

// limit returns the limit that counts the request, and its client there.
func (x *exchange) limit() (_ *quota.Limit, client string) {
	if !x.Closed(x.id) {
		return &x.requests, access.ClientOf(x.r.Context())
	}
	host, _, err := net.SplitHostPort(x.r.RemoteAddr)
	if err != nil {
		host = x.r.RemoteAddr
	}
	return &x.waiting, fmt.Sprintf("%s (map %d)", host, x.id)
}
