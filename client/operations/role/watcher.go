package role

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"syscall"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/addrlist"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

const (
	pollInterval = 200 * time.Millisecond
	// requestTimeout bounds one request to a monitor. An observation of the node gets at least as long.
	requestTimeout = time.Second
	// observeTimeout bounds one observation. The node confirms its role with a read, which waits for the backlog of an
	// in-sync standby.
	observeTimeout = pollInterval + protocol.MaxCommitDelay
	// confirmTimeout is how long a role stays valid without confirmation. It outlasts both the loss of a standby and a
	// failover with default settings, so neither triggers a run for the role none.
	confirmTimeout = 2 * time.Second
	// lookupInterval is the interval between address lookups for an unresponsive node.
	lookupInterval = 2 * time.Second
)

// watcher polls a node for its role and publishes changes.
//
// It queries the node rather than the monitors. A partitioned primary would never learn from the monitors that it was
// replaced, and without monitors there would be no role at all. The node confirms each response with the map's other
// replicas, so the response is correct even with no monitor running, and a partitioned primary stops confirming its
// role. The monitors are used only to validate names at startup and to look up the node's address.
//
// Changes are debounced:
//
//   - A new role must be observed twice in a row. The node or this process may have been suspended during a request, so
//     a single response can be stale or missing.
//   - The role none also requires confirmTimeout without any role, so that a brief disruption does not stop a service.
//     A refused connection skips this delay, because the node's process is gone.
//
// After checkNames, address and lookupErr are owned by the watch goroutine.
type watcher struct {
	Options
	latest    *latestState
	address   string // the node's address; empty until looked up
	lookupErr error  // error from the last address lookup
}

// observation is the result of polling the node once.
type observation struct {
	roleInEpoch
	reason       string // why the role is none
	unresponsive bool   // the node gave no usable response
	refused      bool   // the connection was refused
}

// checkNames queries the monitors in turn to verify that the map exists and, unless it was given, to look up the node's
// address. It fails if a name is unknown or the user is rejected. Unreachable monitors are not an error, because this
// machine may boot before them.
func (w *watcher) checkNames(ctx context.Context) error {
	var result error
	addrlist.First(ctx, w.Monitors, func(_ int, monitor string) error {
		err := w.get(ctx, monitor, wire.PathMaps+"/"+url.PathEscape(w.Map), &wire.MapStatus{})
		if w.Map == protocol.DefaultMapName && problem.CodeOf(err) == problem.NoSuchMap {
			err = nil // the default map is created when the first nodes join
		}
		if err == nil && w.Address == "" {
			err = w.lookUpAddress(ctx, monitor)
		}
		code := problem.CodeOf(err)
		unknown := code == problem.NoSuchMap || code == problem.NotFound
		if err == nil || unknown || code == problem.Forbidden || code == problem.Unauthenticated {
			result = err
			return nil
		}
		w.lookupErr = err
		return err
	}, nil)
	return result
}

func (w *watcher) get(ctx context.Context, address, path string, response any) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	return httpx.Call(ctx, w.HTTP, http.MethodGet, address, path, nil, response)
}

// lookUpAddress fetches the node's address from a monitor and stores it in w.address.
func (w *watcher) lookUpAddress(ctx context.Context, monitor string) error {
	var status wire.Cluster
	err := w.get(ctx, monitor, wire.PathClusterStatus, &status)
	switch code := problem.CodeOf(err); {
	case code == problem.Forbidden:
		return problem.Errorf(code,
			"this user has no permission to read node addresses: use understudy node on-role %s=host:port", w.Node)
	case code == problem.NotFound:
		return fmt.Errorf("%s is not a monitor: specify one, or use understudy node on-role %s=host:port", monitor, w.Node)
	case err != nil:
		return err
	case status.Cluster == "":
		return fmt.Errorf("the monitor at %s has no cluster state yet", monitor)
	}
	var names []string
	for _, n := range status.Nodes {
		if n.Name == w.Node {
			w.address = n.Address
			return nil
		}
		names = append(names, n.Name)
	}
	if status.SourceNode != "" { // its list may be stale, so the name may still be valid
		return fmt.Errorf("%s cannot reach a monitor and does not know node %q", status.SourceNode, w.Node)
	}
	return problem.Errorf(problem.NotFound, "node %q not found: the nodes are %s", w.Node, strings.Join(names, ", "))
}

// watch publishes role changes until ctx is done.
func (w *watcher) watch(ctx context.Context) {
	var published, previous roleInEpoch // previous is the last observed role
	lastConfirmed, lastLookup := time.Now(), time.Now()
	lookups := 0
	for ctx.Err() == nil {
		// A partitioned primary is indistinguishable from a slow one. To limit its overlap with its successor, the
		// observations since the last confirmation share one timeout.
		timeout := observeTimeout
		if published.role != protocol.RoleNone {
			timeout = max(requestTimeout, observeTimeout-time.Since(lastConfirmed))
		}

		start := time.Now()
		obs := w.observe(ctx, timeout)
		if obs.role != protocol.RoleNone {
			lastConfirmed = time.Now()
		}
		// A node omits the epoch while it rejects this user's password. That is not an epoch change.
		if obs.role == published.role && obs.epoch == 0 {
			obs.epoch = published.epoch
		}
		delay := pollInterval
		switch {
		case obs.roleInEpoch == published:
		case obs.roleInEpoch != previous:
			delay = 0 // a new role must be observed twice, so poll again immediately
		case obs.role != protocol.RoleNone || obs.refused || time.Since(lastConfirmed) >= confirmTimeout:
			published = obs.roleInEpoch
			w.publish(obs)
		}
		previous = obs.roleInEpoch

		// An unresponsive node may have moved. Look it up only after publishing the role none, which a hung monitor
		// would otherwise delay.
		mayHaveMoved := published.role == protocol.RoleNone && obs.unresponsive && w.Address == ""
		if mayHaveMoved && time.Since(lastLookup) >= lookupInterval {
			w.lookupErr = w.lookUpAddress(ctx, w.Monitors[lookups%len(w.Monitors)])
			lastLookup = time.Now()
			lookups++
		}
		_ = wake.Sleep(ctx, time.Until(start.Add(delay))) // the loop condition checks ctx
	}
}

// publish hands a new role to the goroutine that runs the command, and prints it.
func (w *watcher) publish(obs observation) {
	next := &state{
		roleInEpoch: obs.roleInEpoch,
		event:       "start",
		detail:      fmt.Sprintf("the role of %s in map %s is %s", w.Node, w.Map, obs.role),
	}
	if last := w.latest.Load(); last != nil {
		next.event = "role-change"
		if last.role == obs.role {
			next.detail += fmt.Sprintf(", now in epoch %d", obs.epoch)
		} else {
			next.detail += ", previously " + string(last.role)
		}
	}
	if obs.reason != "" {
		next.detail += ": " + protocol.SanitizeLine(obs.reason, 500)
	}
	w.latest.Store(next)
	w.latest.changed.Notify()
	w.Notify(next.detail)
}

// observe checks whether the node is the primary or, failing that, a standby. It uses the load balancer health checks,
// which exist in every release and require no permission.
func (w *watcher) observe(ctx context.Context, timeout time.Duration) observation {
	none := roleInEpoch{role: protocol.RoleNone}
	if w.address == "" {
		return observation{
			roleInEpoch:  none,
			reason:       fmt.Sprintf("address lookup failed: %v", w.lookupErr),
			unresponsive: true,
		}
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	lastReason := "it is neither a serving primary nor an in-sync standby"
	for _, role := range []protocol.Role{protocol.RolePrimary, protocol.RoleStandby} {
		response, err := w.check(ctx, role)
		switch {
		case err != nil:
			return observation{
				roleInEpoch:  none,
				reason:       fmt.Sprintf("role check at %s failed: %v", w.address, err),
				unresponsive: true,
				refused:      errors.Is(err, syscall.ECONNREFUSED),
			}
		case response.hasRole:
			return observation{roleInEpoch: roleInEpoch{role, response.epoch}}
		case response.reason != "":
			lastReason = response.reason
		}
	}
	return observation{roleInEpoch: none, reason: lastReason}
}

// checkResponse is the node's response to the check for one role.
type checkResponse struct {
	hasRole bool
	epoch   protocol.Epoch
	reason  string // why the node does not have the role; may be empty
}

// check queries whether the node has role. It fails if a different process responds at the node's address.
func (w *watcher) check(ctx context.Context, role protocol.Role) (checkResponse, error) {
	path := "/" + string(role) + "?" + url.Values{"map": {w.Map}}.Encode()
	req, err := httpx.NewRequest(ctx, http.MethodGet, w.address, path, nil)
	if err != nil {
		return checkResponse{}, err
	}
	res, err := w.HTTP.Do(req)
	if urlErr, ok := errors.AsType[*url.Error](err); ok {
		err = urlErr.Err // drop the URL; the caller adds the address
	}
	if err != nil {
		return checkResponse{}, err
	}
	defer res.Body.Close()
	body, err := io.ReadAll(io.LimitReader(res.Body, httpx.MaxError))
	var response struct{ Name, Reason string }
	switch {
	case err != nil:
		return checkResponse{}, err
	case res.StatusCode != http.StatusOK && res.StatusCode != http.StatusServiceUnavailable:
		return checkResponse{}, httpx.ParseError(res.StatusCode, res.Header, body)
	case len(body) == 0: // users who cannot read all maps get only the status and epoch
	case json.Unmarshal(body, &response) != nil || response.Name != w.Node:
		return checkResponse{}, fmt.Errorf("expected node %s, found %q", w.Node, response.Name)
	}
	epoch, _ := strconv.ParseUint(res.Header.Get(wire.HeaderEpoch), 10, 64) // 0 if the header is absent
	return checkResponse{res.StatusCode == http.StatusOK, protocol.Epoch(epoch), response.Reason}, nil
}
