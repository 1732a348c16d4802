package httpapi

import (
	"fmt"
	"net"

	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
)

// Three values of [quota.Limit] keep one client from taking all requests or all watches of this API. Each has a
// total, and a smaller maximum for one client. [access.ClientOf] says what a client is: a user, or else an address.
//
//   - API.requests counts the requests to maps that have a primary.
//   - API.waiting counts the requests to maps that have none. They pile up during an outage, and must not crowd
//     out the requests to other maps. Here a client is one address at one map.
//   - API.watches counts the open watches: see [exchange.watch]. Each watch also counts as a request.
//
// A request or a watch beyond a limit is refused at once. Package etcdapi has limits of its own.
const (
	maxRequests          = 10_000 // the total of API.requests, and also that of API.waiting
	maxRequestsPerClient = maxRequests / 2
	maxWaitingPerAddress = maxRequests / 4

	maxWatches          = 5_000
	maxWatchesPerClient = 3_000
)

// limit returns the limit in which the request counts, and the name of its client in that limit.
func (e *exchange) limit() (_ *quota.Limit, client string) {
	if !e.LacksPrimary(e.mapID) {
		return &e.requests, access.ClientOf(e.r.Context())
	}
	host, _, err := net.SplitHostPort(e.r.RemoteAddr)
	if err != nil {
		host = e.r.RemoteAddr
	}
	return &e.waiting, fmt.Sprintf("%s (map %d)", host, e.mapID)
}
