package cli

import (
	"context"

	"understudy.example/client/internal/show"
	"understudy.example/pkg/transport/wire"
)

// nodeListCommand implements node list.
type nodeListCommand struct{}

func (*nodeListCommand) spec() spec {
	return spec{
		use:        "list",
		suggestFor: "nodes",
		short:      "List the nodes and their replicas",
		route:      toAny,
	}
}

func (*nodeListCommand) run(ctx context.Context, s session) error {
	status, err := s.monitors.Cluster(ctx)
	switch {
	case err != nil:
		return err
	case s.json:
		return show.JSON(s.Stdout, append([]wire.NodeStatus{}, status.Nodes...))
	}
	return show.Nodes(s.Stdout, status)
}
