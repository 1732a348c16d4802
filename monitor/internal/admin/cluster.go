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

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// configure applies a JSON merge patch to the settings. Settings that would block all writes require ?force=true.
func configure(ctx context.Context, o *request) (any, error) {
	patch, err := web.ReadJSON(o.w, o.r, wire.MaxAdminRequest)
	if err != nil {
		return nil, err
	}
	o.params.Patch = string(patch)
	old := o.Store.State().Settings
	next, err := applyPatch(old, patch)
	if err != nil {
		return nil, err
	}
	// DecidedOn makes this a compare-and-swap, which fails if another request has changed the settings in the meantime.
	set := &registry.SetSettings{Settings: next, Expected: &old, Force: o.queryFlag("force")}
	reg, err := o.apply(ctx, registry.Command{SetSettings: set})
	out := wire.Configured{Settings: next}
	want, have := next.ReplicationFactor, len(reg.Nodes)-len(reg.Maps[protocol.DefaultMap].AsyncStandbys)
	if want > have {
		out.Warning = fmt.Sprintf("replication-factor is %d, but the node count is %d: start more nodes", want, have)
	}
	return out, err
}

// applyPatch returns s updated with the fields of the JSON object patch. It rejects unknown fields, so that a
// misspelled setting is not silently ignored.
func applyPatch(s protocol.Settings, patch []byte) (protocol.Settings, error) {
	dec := json.NewDecoder(bytes.NewReader(patch))
	dec.DisallowUnknownFields()
	err := dec.Decode(&s)
	typeErr, mistyped := errors.AsType[*json.UnmarshalTypeError](err)
	switch {
	case err == nil && dec.More():
		err = errors.New("unexpected data after the JSON object")
	case errors.Is(err, io.EOF):
		err = errors.New("empty request body")
	case mistyped:
		err = fmt.Errorf("%s cannot be a JSON %s", cmp.Or(typeErr.Field, "the request body"), typeErr.Value)
	}
	if err != nil {
		err = problem.Errorf(problem.BadRequest, "invalid settings: %v; see understudy config list", err)
	}
	return s, err
}

// rebuild rebuilds a lost or stale registry from the nodes' reports, and waits until all maps are serving
// (pkg/protocol/DESIGN.md, "Registry rebuild").
func rebuild(ctx context.Context, o *request, msg wire.RebuildRequest) (any, error) {
	var cmd *registry.Rebuild
	evidence, err := o.Coordinator.Evidence()
	if err != nil {
		return nil, err
	}
	reg, err := o.propose(ctx, func(m *failover.Monitor, now time.Time) (registry.Command, error) {
		var err error
		request := failover.RebuildRequest{Node: msg.Node, Reason: msg.Reason, By: o.operator, Force: msg.Force}
		cmd, err = m.Rebuild(request, now)
		return registry.Command{Rebuild: cmd}, err
	})
	if err != nil {
		return nil, err
	}
	out := wire.Rebuilt{
		Node:    msg.Node,
		Cluster: cmd.Cluster,
		Loss:    cmd.Loss,
		Heard:   evidence.Heard,
		Maps:    []protocol.MapConfig{},
	}
	for _, rebuilt := range cmd.Maps {
		out.Maps = append(out.Maps, reg.Maps[rebuilt.Map])
	}
	protocol.SortMaps(out.Maps, func(m protocol.MapConfig) string { return m.Name })
	out.Serving = o.await(ctx, func(*failover.Monitor, time.Time) bool {
		for _, rebuilt := range cmd.Maps {
			if !o.serves(rebuilt.Map, rebuilt.Epoch) {
				return false
			}
		}
		return true
	})
	return out, nil
}

// addMonitor adds a running monitor.
func addMonitor(ctx context.Context, o *request, msg wire.MonitorRequest) (any, error) {
	err := o.Membership.Add(ctx, msg)
	return wire.Monitors{Monitors: o.Coordinator.Cluster().Monitors}, err
}

// removeMonitor removes a monitor. The response omits it even if this monitor has not yet observed the change.
func removeMonitor(ctx context.Context, o *request) (any, error) {
	err := o.Membership.Remove(ctx, o.name)
	left := slices.DeleteFunc(o.Coordinator.Cluster().Monitors, func(m wire.MonitorStatus) bool { return m.Name == o.name })
	return wire.Monitors{Monitors: left}, err
}
