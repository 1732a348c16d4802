package node

import (
	"context"
	"fmt"
	"net/http"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/admin"
	"understudy.example/pkg/transport/wire"
)

// killCommand implements node kill.
type killCommand struct {
	node string
}

func (c *killCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:         "kill NAME",
		Short:       "Kill a node's process, to test failover",
		MinArgs:     1,
		Name:        &c.node,
		UnusedFlags: "output",
	}
}

func (c *killCommand) Run(ctx context.Context, s framework.Session) error {
	return Kill(ctx, s, c.node)
}

// Kill kills a node's process, and prints its name unless the output is JSON.
func Kill(ctx context.Context, s framework.Session, name string) error {
	path := framework.ItemPath(framework.PathNodes, name) + "/kill"
	killed, err := admin.Send[wire.KillResponse](ctx, s.Monitors, http.MethodPost, path, nil)
	if err != nil || s.JSON {
		return err
	}

	_, err = fmt.Fprintln(s.Stdout, "killed "+killed.Node)
	return err
}
