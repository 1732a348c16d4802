package role

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"syscall"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

const (
	askEvery   = 200 * time.Millisecond
	askTimeout = time.Second // of each request
	// roleLasts is how long a role counts without being confirmed. The loss of a standby does not take so
	// long, nor does a failover at default settings. So they cause no run for the role none.
	roleLasts = 2 * time.Second
	// findEvery is how often a monitor is asked for the address of a node that does not answer.
	findEvery = 2 * time.Second
)

// watcher asks a node for its role.
type watcher struct {
	Options
	now     *newest
	address string // empty: no monitor has told it yet
	unknown error  // why the last monitor did not
}

// sight is what the node has answered once.
type sight struct {
	role   protocol.Role
	why    string // it is none
	silent bool   // the node did not answer
	gone   bool   // nothing listens at its address
}

// begin checks the names at the first monitor that knows. If none does, the role is none until one answers.
func (w *watcher) begin(ctx context.Context) error {
	for _, monitor := range w.Monitors {
		err := w.get(ctx, monitor, wire.PathMaps+"/"+url.PathEscape(w.Map), &wire.MapView{})
		if w.Map == protocol.DefaultMapName && problem.CodeOf(err) == problem.NotFound {
			err = nil // the cluster is not created yet
		}
		if err == nil && w.Address == "" {
			err = w.find(ctx, monitor)
		}
		if code := problem.CodeOf(err); err == nil || code == problem.NotFound || code == problem.Forbidden || code == problem.Unauthenticated {
			return err
		}
		w.unknown = err
	}
	return nil
}

func (w *watcher) get(ctx context.Context, address, path string, answer any) error {
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	return web.Call(ctx, w.HTTP, http.MethodGet, address, path, nil, answer)
}

// find asks a monitor for the address of the node.
func (w *watcher) find(ctx context.Context, monitor string) error {
	var view wire.Cluster
	err := w.get(ctx, monitor, "/v1/cluster", &view)
	switch code := problem.CodeOf(err); {
	case code == problem.Forbidden:
		return problem.Errorf(code, "this user may not read the addresses of the nodes: write -on-role %s=host:port", w.Node)
	case code == problem.NotFound:
		return fmt.Errorf("%s is not a monitor: name one, or write -on-role %s=host:port", monitor, w.Node)
	case err != nil:
		return err
	case view.Cluster == "":
		return fmt.Errorf("the monitor at %s knows no cluster yet", monitor)
	}
	var names []string
	for _, n := range view.Nodes {
		if names = append(names, n.Name); n.Name == w.Node {
			w.address = n.Address
			return nil
		}
	}
	return problem.Errorf(problem.NotFound, "no node is named %q: the nodes are %s", w.Node, strings.Join(names, ", "))
}

// watch publishes each change of the role until ctx ends.
func (w *watcher) watch(ctx context.Context) {
	confirmed, searched, searches := time.Now(), time.Now(), 0
	var role, before protocol.Role // as published, and as last seen
	for ctx.Err() == nil {
		asked := time.Now()
		s, pause := w.look(ctx), askEvery
		if s.role != protocol.RoleNone {
			confirmed = asked
		}
		switch {
		case s.role == role:
		case s.role != before: // it must be seen twice: the node, or this process, may have been stopped during the request
			pause = 0
		case s.role != protocol.RoleNone || s.gone || time.Since(confirmed) >= roleLasts:
			role = s.role
			w.publish(s)
		}
		before = s.role
		// Not before the role is none: a monitor that hangs would delay that.
		if role == protocol.RoleNone && s.silent && w.Address == "" && time.Since(searched) >= findEvery {
			w.unknown = w.find(ctx, w.Monitors[searches%len(w.Monitors)])
			searched, searches = time.Now(), searches+1
		}
		_ = wake.Sleep(ctx, time.Until(asked.Add(pause))) // the loop ends with ctx
	}
}

func (w *watcher) publish(s sight) {
	next := &state{role: s.role, event: "start", detail: fmt.Sprintf("the role of %s in map %s is %s", w.Node, w.Map, s.role)}
	if last := w.now.Load(); last != nil {
		next.event = "role-change"
		next.detail += ", and was " + string(last.role)
	}
	if s.why != "" {
		next.detail += ": " + protocol.Line(s.why, 500)
	}
	w.now.Store(next)
	w.now.changed.Ring()
	w.Say(next.detail)
}

// look uses the checks for load balancers. Every version has them, and they need no right.
func (w *watcher) look(ctx context.Context) sight {
	if w.address == "" {
		return sight{role: protocol.RoleNone, silent: true, why: fmt.Sprintf("no monitor has told its address: %v", w.unknown)}
	}
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	why := "it is neither a primary that serves nor a standby in sync"
	for _, role := range []protocol.Role{protocol.RolePrimary, protocol.RoleStandby} {
		has, reason, err := w.check(ctx, role)
		switch {
		case err != nil:
			return sight{protocol.RoleNone, fmt.Sprintf("it confirms no role at %s: %v", w.address, err), true, errors.Is(err, syscall.ECONNREFUSED)}
		case has:
			return sight{role: role}
		case reason != "":
			why = reason
		}
	}
	return sight{role: protocol.RoleNone, why: why}
}

// check asks whether the node has a role.
func (w *watcher) check(ctx context.Context, role protocol.Role) (has bool, reason string, err error) {
	req, err := web.NewRequest(ctx, http.MethodGet, w.address, "/"+string(role)+"?"+url.Values{"map": {w.Map}}.Encode(), nil)
	if err != nil {
		return false, "", err
	}
	res, err := w.HTTP.Do(req)
	if of, ok := errors.AsType[*url.Error](err); ok {
		err = of.Err // without the address, which the caller has
	}
	if err != nil {
		return false, "", err
	}
	defer res.Body.Close()
	body, err := io.ReadAll(io.LimitReader(res.Body, web.MaxError))
	var answer struct{ Name, Reason string }
	switch {
	case err != nil:
		return false, "", err
	case res.StatusCode != http.StatusOK && res.StatusCode != http.StatusServiceUnavailable:
		return false, "", web.ParseError(res.StatusCode, res.Header, body)
	case len(body) == 0: // a user who may not read all maps gets only the status
	case json.Unmarshal(body, &answer) != nil || answer.Name != w.Node:
		return false, "", fmt.Errorf("the process there is not %s, but %q", w.Node, answer.Name)
	}
	return res.StatusCode == http.StatusOK, answer.Reason, nil
}
