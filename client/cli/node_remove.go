package cli

import (
	"context"
	"net/http"

	"github.com/spf13/pflag"

	"understudy.example/pkg/transport/wire"
)

// nodeRemoveCommand implements node remove.
type nodeRemoveCommand struct {
	node  string
	force bool
}

func (c *nodeRemoveCommand) spec() spec {
	return spec{
		use:   "remove NAME",
		short: "Remove a node that cannot run leave itself",
		long: `

A spare takes its place. Stop the node afterwards.`,

		minArgs: 1,
		name:    &c.node,
		flags:   c.flags,
	}
}

func (c *nodeRemoveCommand) flags(f *pflag.FlagSet) {
	f.BoolVar(&c.force, "force", false, "remove it even if a map loses its last in-sync standby")
}

func (c *nodeRemoveCommand) run(ctx context.Context, s session) error {
	path := itemPath(pathNodes, c.node) + forceQuery(c.force)
	return sendRequest(ctx, s, http.MethodDelete, path, nil, func(removed wire.RemoveResponse) string {
		return removed.Node + " was removed: " + removed.NextSteps
	})
}
