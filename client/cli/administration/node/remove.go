package node

import (
	"context"
	"net/http"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/transport/wire"
)

// removeCommand implements node remove.
type removeCommand struct {
	node  string
	force bool
}

func (c *removeCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "remove NAME",
		Short: "Remove a node that cannot run leave itself",
		Long: `

A spare takes its place. Stop the node afterwards.`,

		MinArgs: 1,
		Name:    &c.node,
		Flags:   c.flags,
	}
}

func (c *removeCommand) flags(f *pflag.FlagSet) {
	f.BoolVar(&c.force, "force", false, "remove it even if a map loses its last in-sync standby")
}

func (c *removeCommand) Run(ctx context.Context, s framework.Session) error {
	path := framework.ItemPath(framework.PathNodes, c.node) + framework.ForceQuery(c.force)
	return framework.SendRequest(ctx, s, http.MethodDelete, path, nil, func(removed wire.RemoveResponse) string {
		return removed.Node + " was removed: " + removed.NextSteps
	})
}
