package admin

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/url"
	"strings"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// Cluster reads the cluster's status. A monitor that knows no leader may be isolated or removed, and its status may
// be old. So may that of a node that reaches no monitor. In these cases Cluster asks each address once, and prefers a
// status that names a leader.
func (c *Client) Cluster(ctx context.Context) (wire.Cluster, error) {
	view, err := read[wire.Cluster](ctx, c, wire.PathCluster)
	if err != nil || view.Leader != "" {
		return view, err
	}
	for i := range c.monitors {
		response, err := c.attempt(ctx, i, Request{Method: http.MethodGet, Path: wire.PathCluster})
		if err != nil {
			continue
		}
		if other, err := Decode[wire.Cluster](response); err == nil && other.Leader != "" {
			return other, nil
		}
	}
	return view, nil
}

// CheckRead returns nil if a read of the default map succeeds now through one of the addresses. It asks each once,
// and otherwise returns the error of the last.
func (c *Client) CheckRead(ctx context.Context) (err error) {
	for i, address := range c.monitors {
		var response *Response
		var check struct{ Health, Reason string }
		response, err = c.attempt(ctx, i, Request{Method: http.MethodGet, Path: "/health", IsCheck: true})
		if err == nil {
			err = json.Unmarshal(response.Body, &check)
		}
		switch {
		case err != nil:
			err = fmt.Errorf("read through %s failed: %w", address, err)
		case check.Health != "true":
			err = fmt.Errorf("read through %s failed: %s", address, check.Reason)
		default:
			return nil
		}
	}
	return err
}

// Readiness is what a node or a monitor says about itself.
type Readiness struct {
	Name   string // empty for a monitor
	Reason string // why it is not ready, or why the monitors refuse it; empty if neither is so
	// Rejection is the error code with which the monitors reject a node. Nodes of 0.2.0 omit it.
	Rejection problem.Code
}

// Readiness asks the first process that answers whether it is ready. It asks each address once, and returns an
// [UnreachableError] if none answers.
func (c *Client) Readiness(ctx context.Context) (Readiness, error) {
	var last error
	for i := range c.monitors {
		response, err := c.attempt(ctx, i, Request{Method: http.MethodGet, Path: "/readyz", IsCheck: true})
		if err == nil {
			return decodeReadiness(response)
		}
		last = err
	}
	return Readiness{}, &UnreachableError{Monitors: c.monitors, Cause: last, advice: c.advice}
}

// decodeReadiness decodes the answer of /readyz. A node answers with JSON, and a monitor with plain text.
func decodeReadiness(response *Response) (Readiness, error) {
	if json.Valid(response.Body) {
		return Decode[Readiness](response)
	}
	_, reason, _ := strings.Cut(string(response.Body), "not ready: ")
	return Readiness{Reason: strings.TrimSpace(reason)}, nil
}

// Maps reads the status of all maps that the user may read.
func (c *Client) Maps(ctx context.Context) ([]wire.MapStatus, error) {
	return read[[]wire.MapStatus](ctx, c, wire.PathMaps)
}

// Map reads the status of one map. An empty name is the default map.
func (c *Client) Map(ctx context.Context, name string) (wire.MapStatus, error) {
	return read[wire.MapStatus](ctx, c, wire.PathMaps+"/"+url.PathEscape(cmp.Or(name, protocol.DefaultMapName)))
}

// Settings reads the cluster's settings.
func (c *Client) Settings(ctx context.Context) ([]protocol.Setting, error) {
	view, err := c.Cluster(ctx)
	switch {
	case err != nil:
		return nil, err
	case view.Cluster == "":
		return nil, problem.Errorf(problem.NoLeader, "%s", cmp.Or(view.Unknown, wire.NotKnown))
	}
	return view.Settings.List(), nil
}

// Users reads all users.
func (c *Client) Users(ctx context.Context) (wire.Users, error) {
	return read[wire.Users](ctx, c, wire.PathUsers)
}

// History reads the cluster's history.
func (c *Client) History(ctx context.Context) (registry.History, error) {
	return read[registry.History](ctx, c, "/v1/history")
}

// UIStatus reads what the page shows. Only that has the time that clients waited in each change of a primary.
func (c *Client) UIStatus(ctx context.Context) (webui.View, error) {
	return read[webui.View](ctx, c, webui.PathView)
}

// Explain reads which nodes could take over, and why others could not.
func (c *Client) Explain(ctx context.Context) (wire.Explain, error) {
	return read[wire.Explain](ctx, c, "/v1/explain")
}

// Evidence reads the nodes' last reports to the leading monitor.
func (c *Client) Evidence(ctx context.Context) (wire.Evidence, error) {
	return read[wire.Evidence](ctx, c, wire.PathRebuild)
}

// AdmitReplacement states that the old process of a node is stopped for good. The monitors then register the process that
// waits for its name with another data directory. They refuse if none waits, or if the old process is not down.
func (c *Client) AdmitReplacement(ctx context.Context, node string) (wire.Moved, error) {
	path := "/v1/nodes/" + url.PathEscape(node) + "/moved?primary_is_stopped=true"
	return Send[wire.Moved](ctx, c, http.MethodPost, path, nil)
}

// Send sends an order with message as its JSON body, and decodes the answer. A nil message gives no body. The caller
// must have escaped the path. [Client.Do] describes the errors.
func Send[T any](ctx context.Context, c *Client, method, path string, message any) (response T, err error) {
	req := Request{Method: method, Path: path}
	if message != nil {
		req.Header = map[string]string{"Content-Type": "application/json"}
		req.Body, err = json.Marshal(message)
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
	response, err := c.Do(ctx, Request{Method: http.MethodGet, Path: path})
	if err != nil {
		var none T
		return none, err
	}
	return Decode[T](response)
}

// Decode returns the JSON value in the body of an answer.
func Decode[T any](response *Response) (v T, err error) {
	if err := json.Unmarshal(response.Body, &v); err != nil {
		return v, fmt.Errorf("invalid JSON in response (is this a monitor of the same release?): %w", err)
	}
	return v, nil
}
