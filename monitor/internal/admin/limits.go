package admin

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"time"

	"understudy.example/monitor/failover"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// setLimit changes a map's limit, and waits until its primary enforces that.
func setLimit(ctx context.Context, req *request, msg wire.LimitRequest) (any, error) {
	if msg.Limit == nil {
		return nil, problem.Errorf(problem.BadRequest, "the request has no limit: send a number of bytes, or 0 for none")
	}
	limit := *msg.Limit

	config, err := req.Store.State().MapByName(req.name)
	if err := cmp.Or(err, config.CheckVisible(), req.checkLimit(limit)); err != nil {
		return nil, err
	}
	if err := checkFits(mapStatus(req.Coordinator.Cluster(), config.Map), limit); err != nil {
		return nil, err
	}

	out := wire.MapResponse{Name: req.name, Map: config.Map, Limit: limit}
	if limit != config.Limit { // Removing a limit that does not exist needs no feature level.
		reg, err := req.apply(ctx, registry.Command{SetLimit: &registry.SetLimit{Map: config.Map, Limit: limit, By: req.operator}})
		if err != nil {
			return nil, err
		}
		config = reg.Maps[config.Map]
	}

	isEnforced := func(n failover.NodeState) bool {
		return n.Entry.UUID == config.Primary.UUID && n.Report.Map(config.Map).Version >= config.Version
	}
	if !req.await(ctx, func(m *failover.Monitor, _ time.Time) bool { return slices.ContainsFunc(m.Nodes(), isEnforced) }) {
		out.Unconfirmed = req.Store.State().NodeName(config.Primary.UUID)
	}

	status := req.Coordinator.Cluster()
	size := mapStatus(status, config.Map).Size
	out.Bytes = size.Bytes
	switch {
	case limit == 0:
	case size.UncachedBytes() > limit: // A leak can outrun the check.
		out.Warning = "the map already exceeds its limit, so workers may be unable to take jobs: delete keys, or raise it"
	default:
		out.Warning = limitWarning(status, config.Map)
	}
	return out, nil
}

// checkLimit returns an error unless a map of this cluster can have the limit.
func (r *request) checkLimit(limit int64) error {
	if err := protocol.CheckLimit(limit); err != nil || limit == 0 {
		return err
	}
	return r.checkLimitsSupported()
}

func (r *request) checkLimitsSupported() error {
	if r.Store.State().FeatureLevel < protocol.LevelApplications {
		return problem.Errorf(problem.UnsupportedVersion, "a map's limit needs feature level %d: "+
			"upgrade all processes, and run understudy cluster finish-upgrade", protocol.LevelApplications)
	}
	return nil
}

// checkFits rejects a limit that the map exceeds. The reserve begins at the limit, so no worker could then take a job.
func checkFits(m wire.MapStatus, limit int64) error {
	switch size := m.Size.UncachedBytes(); {
	case limit == 0 || (m.Limit > 0 && limit >= m.Limit):
		return nil
	case !m.Serving:
		return problem.Errorf(problem.NoPrimary, "the size of map %s is unknown, because it has no serving primary", m.Name)
	case limit < size:
		return problem.Errorf(problem.BadRequest,
			"map %s uses %s without its caches, which exceeds a limit of %s: delete keys first, or choose a higher limit",
			m.Name, protocol.FormatSize(size), protocol.FormatSize(limit))
	}
	return nil
}

// limitWarning describes what can keep a map from reaching its limit, or returns "".
func limitWarning(c wire.Cluster, id protocol.MapID) string {
	limited := mapStatus(c, id)
	for _, n := range c.Nodes {
		if !slices.Contains(limited.Members, n.Name) {
			continue
		}
		if perMap := n.Memory.PerMap; perMap > 0 && perMap < limited.Limit {
			return fmt.Sprintf("the --max-bytes of %s is only %s, and the lower value applies", n.Name, protocol.FormatSize(perMap))
		}

		var total int64
		for _, m := range c.Maps {
			if slices.Contains(m.Members, n.Name) {
				total += min(m.Limit, math.MaxInt64-total)
			}
		}
		if budget := n.Memory.Maps; budget > 0 && total > budget {
			return fmt.Sprintf("the limits add up to %s, but %s has %s for all maps, so they cannot all be reached",
				protocol.FormatSize(total), n.Name, protocol.FormatSize(budget))
		}
	}
	return ""
}

// mapStatus returns the status of a map, or the zero value if it has just been deleted.
func mapStatus(c wire.Cluster, id protocol.MapID) wire.MapStatus {
	if i := slices.IndexFunc(c.Maps, func(m wire.MapStatus) bool { return m.Map == id }); i >= 0 {
		return c.Maps[i]
	}
	return wire.MapStatus{}
}
