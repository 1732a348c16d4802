package clusterclient

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/addrlist"
)

// Explain returns the error to report for a failed request to a map, or for a lookup if id is [protocol.NoMapID]. If the
// error shows that the map was deleted, c remembers that.
//
// The router returns no_primary whenever it fails to reach a primary. Explain replaces that with the cause if it is
// known: access was denied, or no monitor or primary is reachable.
func (c *Cluster) Explain(ctx context.Context, id protocol.MapID, original *problem.Error) *problem.Error {
	explained := *original // Modify a copy, because the router owns the original.
	isLookup := id == protocol.NoMapID

	if original.Code == problem.NoSuchMap && !isLookup {
		c.routes.markDeleted(id)
	}
	if original.Code == problem.Forbidden && !isLookup && c.routes.accessError(id) == nil {
		return withMapName(c.mapName(id), original)
	}
	if original.Code != problem.NoPrimary {
		return &explained
	}

	if denied, ok := errors.AsType[*problem.Error](c.routes.accessError(id)); ok {
		return denied
	}
	if isLookup || c.ctx.Err() != nil || errors.Is(ctx.Err(), context.Canceled) {
		return &explained
	}
	if denied := c.checkGrants(ctx); denied != nil {
		return denied
	}
	if cause := c.ConnectionError(id); cause != nil {
		explained.Detail = cause.Error()
	}
	return &explained
}

// checkGrants returns an error if no map was announced because the user has no grants. The monitors' events cannot tell
// that apart from a cluster without a primary, but a lookup can.
func (c *Cluster) checkGrants(ctx context.Context) *problem.Error {
	if !c.routes.seesNoMap() {
		return nil
	}

	addresses := c.options.Addresses
	_, err := c.queryMap(context.WithoutCancel(ctx), cmp.Or(c.routes.currentMonitor(), addresses[0]), protocol.DefaultMapName)
	if denied, ok := errors.AsType[*problem.Error](err); ok && denied.Code == problem.Forbidden {
		return withMapName(protocol.DefaultMapName, denied)
	}
	return nil
}

func (c *Cluster) mapName(id protocol.MapID) string {
	if id == protocol.DefaultMap {
		return protocol.DefaultMapName
	}
	return c.Primary(id).MapName
}

// withMapName returns a copy of a permission error that names the map, unless name is "". Servers do not, because they
// receive its ID and must not reveal the name to a user without a grant.
func withMapName(name string, denied *problem.Error) *problem.Error {
	named := *denied
	if name != "" {
		named.Detail = "map " + name + ": " + denied.Detail
	}
	return &named
}

// ConnectionError returns why c currently cannot reach a map's primary. It returns nil if c is connected, is still
// connecting, or is waiting for a new primary to start serving. It does not block.
func (c *Cluster) ConnectionError(id protocol.MapID) error {
	router, monitorErr := c.Map(id).Router, c.MonitorError()

	probe := router.ProbeFailure()
	switch {
	case monitorErr == nil && c.routes.seesNoMap() && c.options.Login.Authorization() != "":
		return errors.New("no map is visible to this user: check its grants with understudy user list")
	case router.HasRoute(), probe == nil && monitorErr == nil:
		return nil
	case probe == nil:
		return monitorErr
	}

	cause := &addrlist.Error{Address: probe.Address, Err: probe.Err}
	err := fmt.Errorf("primary %s is unreachable: %w", probe.Target.Name, cause)
	if monitorErr != nil && monitorErr.Address != cause.Address {
		return fmt.Errorf("%w, and %w", err, monitorErr)
	}
	return err
}

// MonitorError returns the reason no monitor is responding, or nil.
func (c *Cluster) MonitorError() *addrlist.Error { return c.routes.monitorError() }

// IsRejected reports whether requests to a map currently fail without waiting for a primary, because access is denied or
// the map was deleted.
func (c *Cluster) IsRejected(id protocol.MapID) bool {
	route, _ := c.routes.get(id)
	return route.RejectReason != "" || c.routes.accessError(id) != nil
}
