package httpd

import (
	"net/http"
	"strings"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/secure"
)

// maxLoginBytes limits the body of an unauthenticated request, in bytes. The anonymous pool has several times as much per
// connection, so slow bodies cannot exhaust it.
const maxLoginBytes = 4 << 10

// beginRequest sets up a request and its response, and releases the request's charge when the handler returns.
func beginRequest(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		c := requestConnection(r)
		c.abortIfClosed()
		c.phase.Store(phaseHandler)
		httpx.SetSecurityHeaders(w.Header())
		if secure.IsDraining(c.Conn) {
			w.Header().Set("Connection", "close") // The next request must not race with the close.
		}
		if r.Method == http.MethodOptions && r.RequestURI == "*" {
			r.URL.Path = "/" // Load balancers use both forms of this health check.
		}
		defer c.endRequest()
		next.ServeHTTP(w, r)
	})
}

// abortIfClosed aborts a request whose connection is being evicted. Simply returning could respond with 200.
func (c *connection) abortIfClosed() {
	if c.state.Load() == stateClosed {
		panic(http.ErrAbortHandler)
	}
}

// endRequest releases a request's charge. A member's connection is charged to a client only while it forwards that
// client's request; afterwards, the client must not be able to get it evicted.
func (c *connection) endRequest() {
	c.request.Release()
	if c.peer.Kind == quota.Member && c.owner() != c.peer {
		_ = c.listener.assign(c, c.peer) // Retried on the next request.
	}
}

// surviveHalfClose lets most requests continue after the client half-closes the connection. Package net/http would
// cancel their context even though the client may still read the response.
//
// Such requests get the connection's context, which outlives the request, so handlers must cancel every context they
// derive. A [prober] cancels it if the client has really disconnected.
func surviveHalfClose(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !access.CancelsOnHalfClose(r) {
			r = r.WithContext(requestConnection(r).ctx)
		}
		next.ServeHTTP(w, r)
	})
}

// admitRequest charges a request and its connection to the caller. It is the only place that does so, for all routes.
//
// A health check that exceeds its caller's quota is charged as anonymous instead, so that a supervisor does not
// consider the process dead because another program on its machine is busy.
func admitRequest(w http.ResponseWriter, r *http.Request, caller quota.Caller) error {
	c := requestConnection(r)
	if caller.Kind == quota.Anonymous {
		caller = c.anonymous
	}
	err := c.chargeRequest(r, caller)
	if err != nil && (access.IsHealthCheck(r) || c.isProxyScrape(r)) {
		caller = c.anonymous
		err = c.chargeRequest(r, caller)
	}
	c.abortIfClosed()
	if err != nil {
		c.reject(w, r, caller, err)
		return err
	}
	if !c.used.Load() && caller.Kind != quota.Anonymous && !access.IsHealthCheck(r) {
		c.used.Store(true)
	}
	if len(r.Header) > maxHeaderFields {
		return problem.Errorf(problem.TooLarge,
			"too many header fields: %d, limit %d", len(r.Header), maxHeaderFields)
	}
	return nil
}

// isProxyScrape reports whether r fetches the metrics of a local proxy, which are admitted like a health check. There, the
// scraper shares an account with Redis clients, which can fill it during the very outage that the metrics must report. On
// a server it can have its own user, and the far larger response would take the memory of logins.
func (c *connection) isProxyScrape(r *http.Request) bool {
	return c.listener.redis != nil && r.URL.Path == "/metrics" && access.IsReport(r)
}

// chargeRequest assigns the connection to caller and charges one call. A long-lived request also counts as a watch,
// except in packages etcdapi and rpc, which charge their own. It never blocks, because the queue of waiting requests
// would itself need a limit.
func (c *connection) chargeRequest(r *http.Request, caller quota.Caller) error {
	if c.owner() != caller {
		if err := c.listener.assign(c, caller); err != nil {
			return err
		}
	}
	c.request.Release()
	c.request.Charge, c.request.MaxBody = c.account.Charge(), 0
	err := c.request.TryAdd(quota.Calls, 1)
	switch {
	case caller.Kind == quota.Anonymous: // Its watches are rejected as unauthenticated.
		c.request.MaxBody = maxLoginBytes
	case err == nil && access.IsStreaming(r) && strings.HasPrefix(r.URL.Path, "/v1/"):
		err = c.request.TryAdd(quota.Watches, 1)
	}
	return err
}

// reject logs and counts a request that exceeds caller's quota. If the connection did not fit either, it is closed
// after the response.
func (c *connection) reject(w http.ResponseWriter, r *http.Request, caller quota.Caller, err error) {
	if c.owner() != caller {
		w.Header().Set("Connection", "close")
	}
	c.listener.warnRejection(err)
	if c.listener.onOverload != nil && caller.Kind != quota.Anonymous {
		c.listener.onOverload(r)
	}
}
