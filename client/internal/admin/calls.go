package admin

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"sync"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/addrlist"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// Cluster fetches the cluster status. The status may be stale if it comes from a monitor with no leader, which may be
// isolated or removed, or from a node that cannot reach a monitor. In that case Cluster queries each address once and
// prefers a status that reports a leader.
func (c *Client) Cluster(ctx context.Context) (wire.Cluster, error) {
	status, err := read[wire.Cluster](ctx, c, wire.PathClusterStatus)
	if err != nil || status.Leader != "" {
		return status, err
	}

	addrlist.First(ctx, c.monitors, func(attempt int, address string) error {
		response, err := c.attempt(ctx, attempt, address, Request{Method: http.MethodGet, Path: wire.PathClusterStatus})
		if err != nil {
			return err
		}
		other, err := Decode[wire.Cluster](response)
		if err != nil || other.Leader == "" {
			return cmp.Or(err, errors.New("no leader"))
		}
		status = other
		return nil
	}, nil)
	return status, nil
}

// CheckRead tries a read of the default map once through each address. It returns nil on the first success, and
// otherwise the error of the last address.
//
// The reads are concurrent. Each can take [protocol.MaxCommitDelay] in a healthy cluster, so waiting for one hung
// address would leave too little time for the next.
func (c *Client) CheckRead(ctx context.Context) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	errs := make([]error, len(c.monitors))
	var reads sync.WaitGroup
	for i, address := range c.monitors {
		reads.Go(func() {
			if errs[i] = c.checkReadAt(ctx, address); errs[i] == nil {
				cancel()
			}
		})
	}
	reads.Wait()

	if slices.Contains(errs, nil) {
		return nil
	}
	last := len(errs) - 1
	return fmt.Errorf("read through %s failed: %w", c.monitors[last], errs[last])
}

func (c *Client) checkReadAt(ctx context.Context, address string) error {
	request := Request{Method: http.MethodGet, Path: "/health", IsHealthCheck: true, isConcurrent: true}
	response, err := c.attempt(ctx, 0, address, request)
	if err != nil {
		return err
	}

	var check struct{ Health, Reason string }
	if err := json.Unmarshal(response.Body, &check); err != nil || check.Health == "true" {
		return err
	}
	return errors.New(check.Reason)
}

// Readiness is the self-reported state of a node or monitor.
type Readiness struct {
	Name   string // empty for a monitor
	Reason string // why it is not ready or is rejected by the monitors; empty otherwise
	// Rejection is the error code with which the monitors reject a node.
	Rejection problem.Code
}

// Readiness returns the readiness of the first process that responds. It tries each address once and returns an
// [UnreachableError] if all fail.
func (c *Client) Readiness(ctx context.Context) (Readiness, error) {
	var response *Response
	failures := addrlist.First(ctx, c.monitors, func(attempt int, address string) (err error) {
		response, err = c.attempt(ctx, attempt, address, Request{Method: http.MethodGet, Path: "/readyz", IsHealthCheck: true})
		return err
	}, nil)

	switch {
	case failures != nil:
		return Readiness{}, &UnreachableError{Cause: failures.Cause(), advice: c.advice}
	case len(response.Body) == 0: // Only users who may read all maps get the details.
		return Readiness{}, nil
	}
	return Decode[Readiness](response)
}

// Maps fetches the status of all maps that the user may read.
func (c *Client) Maps(ctx context.Context) ([]wire.MapStatus, error) {
	return read[[]wire.MapStatus](ctx, c, wire.PathMaps)
}

// Map fetches the status of one map. An empty name selects the default map.
func (c *Client) Map(ctx context.Context, name string) (wire.MapStatus, error) {
	return read[wire.MapStatus](ctx, c, wire.PathMaps+"/"+url.PathEscape(cmp.Or(name, protocol.DefaultMapName)))
}

// TryRead reads an arbitrary key, which needs access to only that map and no monitor. An empty name means the default map.
func (c *Client) TryRead(ctx context.Context, name string) error {
	path := wire.PathMaps + "/" + url.PathEscape(cmp.Or(name, protocol.DefaultMapName)) + "/kv/probe"
	_, err := c.Do(ctx, Request{Method: http.MethodGet, Path: path})
	if problem.CodeOf(err) == problem.NotFound {
		return nil
	}
	return err
}

// SizeAtPrimary fetches a map's size from its primary, because no other process knows its limit and its caches. cluster
// supplies the nodes' addresses.
func (c *Client) SizeAtPrimary(ctx context.Context, cluster wire.Cluster, name string) (wire.MapSize, error) {
	status, err := c.Map(ctx, name)
	if err != nil {
		return wire.MapSize{}, err
	}

	for _, node := range cluster.Nodes {
		if node.Name != status.Primary {
			continue
		}
		primary := *c
		primary.monitors = []string{node.Address}
		if local, err := primary.Map(ctx, name); err != nil || local.Size.Limit != nil {
			return local.Size, err
		}
	}
	return wire.MapSize{}, problem.Errorf(problem.NoPrimary,
		"no primary has reported the size of map %s: see understudy status", status.Name)
}

// Settings fetches the cluster settings.
func (c *Client) Settings(ctx context.Context) ([]protocol.Setting, error) {
	status, err := c.Cluster(ctx)
	switch {
	case err != nil:
		return nil, err
	case status.Cluster == "":
		return nil, problem.Errorf(problem.NoLeader, "%s", cmp.Or(status.NotJoinedReason, wire.NoClusterState))
	}
	return status.Settings.List(), nil
}

// Users fetches all users.
func (c *Client) Users(ctx context.Context) (wire.Users, error) {
	return read[wire.Users](ctx, c, wire.PathUsers)
}

// History fetches the event history.
func (c *Client) History(ctx context.Context) (registry.History, error) {
	return read[registry.History](ctx, c, "/v1/history")
}

// UIStatus fetches the web UI's status, the only source for how long clients waited during each primary change.
func (c *Client) UIStatus(ctx context.Context) (webui.View, error) {
	return read[webui.View](ctx, c, webui.PathView)
}

// Explain fetches which nodes are eligible for promotion, and why the others are not.
func (c *Client) Explain(ctx context.Context) (wire.Explain, error) {
	return read[wire.Explain](ctx, c, "/v1/explain")
}

// Evidence fetches the nodes' latest reports to the leader.
func (c *Client) Evidence(ctx context.Context) (wire.Evidence, error) {
	return read[wire.Evidence](ctx, c, wire.PathRebuild)
}

// AdmitReplacement confirms that a node's old process is permanently stopped, so that the monitors register the
// replacement node waiting under its name. They reject the request if no replacement is waiting or the old process is
// not down.
func (c *Client) AdmitReplacement(ctx context.Context, node string) (wire.MoveResponse, error) {
	path := "/v1/nodes/" + url.PathEscape(node) + "/moved?confirm_stopped=true"
	return Send[wire.MoveResponse](ctx, c, http.MethodPost, path, nil)
}

// Send sends an admin request with body, if non-nil, as its JSON body, and decodes the response. path must already
// be escaped. See [Client.Do] for the errors.
func Send[T any](ctx context.Context, c *Client, method, path string, body any) (response T, err error) {
	req := Request{Method: method, Path: path}
	if body != nil {
		req.Header = map[string]string{"Content-Type": "application/json"}
		req.Body, err = json.Marshal(body)
		if err != nil {
			return response, fmt.Errorf("encode request: %w", err)
		}
	}
	text, err := c.Do(ctx, req)
	if err != nil {
		return response, err
	}
	return Decode[T](text)
}

func read[T any](ctx context.Context, c *Client, path string) (T, error) {
	response, err := c.Do(ctx, Request{Method: http.MethodGet, Path: path, ExpectsJSON: true})
	if err != nil {
		var zero T
		return zero, err
	}
	return Decode[T](response)
}

// Decode decodes a JSON response body.
func Decode[T any](response *Response) (v T, err error) {
	if err := json.Unmarshal(response.Body, &v); err != nil {
		return v, fmt.Errorf("invalid JSON in response (is this a monitor of the same release?): %w", err)
	}
	return v, nil
}
