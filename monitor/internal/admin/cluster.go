package admin

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"understudy.example/monitor/failover"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/wire"
)

// configure applies a JSON merge patch to the settings. Settings that would block all writes require ?force=true.
func configure(ctx context.Context, req *request) (any, error) {
	patch, err := httpx.ReadJSON(req.w, req.r, wire.MaxAdminRequest)
	if err != nil {
		return nil, err
	}
	req.params.Patch = string(patch)
	old := req.Store.State().Settings
	next, err := applyPatch(old, patch)
	if err != nil {
		return nil, err
	}

	// DecidedOn makes this a compare-and-swap, which fails if another request has changed the settings in the meantime.
	set := &registry.SetSettings{Settings: next, Expected: &old, Force: req.queryFlag("force")}
	reg, err := req.apply(ctx, registry.Command{SetSettings: set})
	out := wire.ConfigResponse{Settings: next}
	want, actual := next.ReplicationFactor, len(reg.Nodes)-len(reg.Maps[protocol.DefaultMap].AsyncStandbys)
	if want > actual {
		out.Warning = fmt.Sprintf("replication-factor is %d, but the node count is %d: start more nodes", want, actual)
	}
	return out, err
}

// applyPatch returns s updated with the fields of the JSON object patch. It rejects unknown fields, so that a
// misspelled setting is not silently ignored.
func applyPatch(s protocol.Settings, patch []byte) (protocol.Settings, error) {
	dec := json.NewDecoder(bytes.NewReader(patch))
	dec.DisallowUnknownFields()
	err := dec.Decode(&s)
	typeErr, isTypeErr := errors.AsType[*json.UnmarshalTypeError](err)
	switch {
	case err == nil && dec.More():
		err = errors.New("unexpected data after the JSON object")
	case errors.Is(err, io.EOF):
		err = errors.New("empty request body")
	case isTypeErr:
		err = fmt.Errorf("%s cannot be a JSON %s", cmp.Or(typeErr.Field, "the request body"), typeErr.Value)
	}
	if err != nil {
		err = problem.Errorf(problem.BadRequest, "invalid settings: %v; see understudy config list", err)
	}
	return s, err
}

// rebuild rebuilds a lost or stale registry from the nodes' reports, and waits until all maps are serving
// (see "Registry rebuild" in PROTOCOL.md).
func rebuild(ctx context.Context, req *request, msg wire.RebuildRequest) (any, error) {
	var cmd *registry.Rebuild
	evidence, err := req.Coordinator.Evidence()
	if err != nil {
		return nil, err
	}
	reg, err := req.propose(ctx, func(m *failover.Monitor, now time.Time) (registry.Command, error) {
		var err error
		request := failover.RebuildRequest{Node: msg.Node, Reason: msg.Reason, By: req.operator, Force: msg.Force}
		cmd, err = m.Rebuild(request, now)
		return registry.Command{Rebuild: cmd}, err
	})
	if err != nil {
		return nil, err
	}
	out := wire.RebuildResponse{
		Node:    msg.Node,
		Cluster: cmd.Cluster,
		Loss:    cmd.Loss,
		Reports: evidence.Reports,
		Maps:    []protocol.MapConfig{},
	}
	for _, rebuilt := range cmd.Maps {
		out.Maps = append(out.Maps, reg.Maps[rebuilt.Map])
	}
	protocol.SortMaps(out.Maps, func(m protocol.MapConfig) string { return m.Name })
	out.Serving = req.await(ctx, func(*failover.Monitor, time.Time) bool {
		return !slices.ContainsFunc(cmd.Maps, func(m registry.RebuildMap) bool { return !req.isServing(m.Map, m.Epoch) })
	})
	return out, nil
}

// addMonitor adds a running monitor.
func addMonitor(ctx context.Context, req *request, msg wire.MonitorRequest) (any, error) {
	err := req.Membership.Add(ctx, msg)
	return wire.Monitors{Monitors: req.Coordinator.Cluster().Monitors}, err
}

// removeMonitor removes a monitor. The response omits it even if this monitor has not yet observed the change.
func removeMonitor(ctx context.Context, req *request) (any, error) {
	err := req.Membership.Remove(ctx, req.name)
	monitors := req.Coordinator.Cluster().Monitors
	remaining := slices.DeleteFunc(monitors, func(m wire.MonitorStatus) bool { return m.Name == req.name })
	return wire.Monitors{Monitors: remaining}, err
}
