package cli

import (
	"context"
	"fmt"
	"net/http"

	"understudy.example/client/internal/admin"
	"understudy.example/pkg/transport/wire"
)

// nodeKillCommand implements node kill.
type nodeKillCommand struct {
	node string
}

func (c *nodeKillCommand) spec() spec {
	return spec{
		use:         "kill NAME",
		short:       "Kill a node's process, to test failover",
		minArgs:     1,
		name:        &c.node,
		unusedFlags: "output",
	}
}

func (c *nodeKillCommand) run(ctx context.Context, s session) error {
	return killNode(ctx, s, c.node)
}

// killNode kills a node's process, and prints its name unless the output is JSON.
func killNode(ctx context.Context, s session, name string) error {
	path := itemPath(pathNodes, name) + "/kill"
	killed, err := admin.Send[wire.KillResponse](ctx, s.monitors, http.MethodPost, path, nil)
	if err != nil || s.json {
		return err
	}

	_, err = fmt.Fprintln(s.Stdout, "killed "+killed.Node)
	return err
}
