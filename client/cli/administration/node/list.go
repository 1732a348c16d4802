package node

import (
	"context"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/transport/wire"
)

// listCommand implements node list.
type listCommand struct{}

func (*listCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "list",
		SuggestFor: "nodes",
		Short:      "List the nodes and their replicas",
		Route:      framework.ToAny,
	}
}

func (*listCommand) Run(ctx context.Context, s framework.Session) error {
	status, err := s.Monitors.Cluster(ctx)
	switch {
	case err != nil:
		return err
	case s.JSON:
		return show.JSON(s.Stdout, append([]wire.NodeStatus{}, status.Nodes...))
	}
	return show.Nodes(s.Stdout, status)
}
