package clusterclient

import (
	"context"
	"errors"
	"net/http"
	"net/url"
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/addrlist"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// lookupRetryDelay is the delay before a lookup tries the next server.
const lookupRetryDelay = 50 * time.Millisecond

// FindMap returns the ID of the named map. Unless name is "default", it queries a monitor or node, and falls back to the
// previous result if none responds. Only a monitor can confirm that a map does not exist, so while none is available,
// looking up an unknown name fails with code no_primary after the request timeout.
func (c *Cluster) FindMap(ctx context.Context, name string) (protocol.MapID, error) {
	if name == protocol.DefaultMapName {
		return protocol.DefaultMap, nil
	}

	id, err := c.findMap(ctx, name)
	if denied, ok := errors.AsType[*problem.Error](err); ok && denied.Code == problem.Forbidden {
		return protocol.NoMapID, withMapName(name, denied)
	}
	if err != nil {
		return protocol.NoMapID, err
	}
	c.routes.setName(name, id)
	return id, nil
}

// CachedMapID returns the last result of [Cluster.FindMap] for name, unless that map has since been deleted, or renamed
// by a restore. It does not block.
func (c *Cluster) CachedMapID(name string) (id protocol.MapID, ok bool) {
	if name == protocol.DefaultMapName {
		return protocol.DefaultMap, true
	}

	id, ok = c.routes.cachedID(name)
	if current := c.Primary(id).MapName; !ok || (current != "" && current != name) {
		return protocol.NoMapID, false
	}
	return id, true
}

// findMap looks up a map's ID, retrying until a server responds or the request timeout expires. It starts with the
// server that provides the event stream. If the name is cached, it tries no other server, so that the call does not
// block during an outage.
func (c *Cluster) findMap(ctx context.Context, name string) (protocol.MapID, error) {
	ctx, cancel := context.WithTimeout(ctx, c.Map(protocol.DefaultMap).Router.RequestTimeout())
	defer cancel()
	defer context.AfterFunc(c.ctx, cancel)()

	var failures addrlist.Failures
	address := c.routes.currentMonitor()
	for i := 0; ; i++ {
		start := time.Now()
		if address != "" {
			id, err := c.queryMap(ctx, address, name)
			if err == nil || isPermanentMapError(err) {
				return id, err
			}
			if len(failures) == 0 || ctx.Err() == nil {
				failures.Add(address, err)
			}
		}
		if id, ok := c.routes.cachedID(name); ok {
			return id, nil
		}
		if len(failures) > 0 && (c.routes.addresses.allReject(failures) || wake.Sleep(ctx, lookupRetryDelay) != nil) {
			code := problem.NoPrimary
			if problem.CodeOf(failures.Cause()) == problem.Unauthenticated {
				code = problem.Unauthenticated
			}
			return 0, problem.Errorf(code, "%v", failures.Cause())
		}
		address = c.nextLookupAddress(i, time.Since(start) >= responseTimeout, failures)
	}
}

// nextLookupAddress returns the address for a lookup's next attempt. After a timeout, it prefers one that is known to
// respond, because each address of a replaced machine takes a second to skip. Otherwise the configured order is better,
// because that address may be a lagging node.
func (c *Cluster) nextLookupAddress(attempt int, hasTimedOut bool, failures addrlist.Failures) string {
	responder := c.routes.lastResponder()
	hasFailed := slices.ContainsFunc(failures, func(e *addrlist.Error) bool { return e.Address == responder })
	if responder != "" && !hasFailed && hasTimedOut {
		return responder
	}

	addresses := c.routes.addresses.all()
	return addresses[attempt%len(addresses)]
}

// isPermanentMapError reports whether retrying the lookup on another server would be pointless.
func isPermanentMapError(err error) bool {
	code := problem.CodeOf(err)
	return code != "" && code != problem.Unauthenticated && !code.Meaning().Retryable && !httpx.IsForeign(err)
}

// queryMap looks up a map's ID on one server.
func (c *Cluster) queryMap(ctx context.Context, address, name string) (protocol.MapID, error) {
	status, err := c.mapStatus(ctx, address, name)
	if route, _ := c.routes.get(status.Map); err == nil && route.Primary.Dropped {
		// The server is lagging, so a new map with this name may exist.
		err = problem.Errorf(problem.NoLeader, "%s is out of date: it reports a deleted map with this name", address)
	}
	if problem.CodeOf(err) == problem.NoSuchMap {
		c.routes.evictName(name)
	}
	return status.Map, err
}

// MapSize returns the size of a map that [Cluster.FindMap] has found. It asks the primary, or if that fails a monitor,
// which reports neither Limit nor Caches. It does not wait for a failover.
func (c *Cluster) MapSize(ctx context.Context, name string) (wire.MapSize, error) {
	id, _ := c.CachedMapID(name)
	for _, address := range []string{c.Primary(id).Address, c.routes.currentMonitor()} {
		if address == "" {
			continue
		}
		if status, err := c.mapStatus(ctx, address, name); err == nil && status.Serving {
			return status.Size, nil
		}
	}
	return wire.MapSize{}, problem.RetryLater(problem.NoPrimary, "no primary has reported the size of map %s", name)
}

func (c *Cluster) mapStatus(ctx context.Context, address, name string) (status wire.MapStatus, err error) {
	ctx, cancel := context.WithTimeout(ctx, responseTimeout)
	defer cancel()
	err = httpx.Call(ctx, c.http, http.MethodGet, address, wire.PathMaps+"/"+url.PathEscape(name), nil, &status)
	return status, err
}
