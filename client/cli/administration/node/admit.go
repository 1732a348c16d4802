package node

import (
	"context"
	"fmt"
	"net/http"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/transport/wire"
)

// admitCommand implements node admit.
type admitCommand struct {
	node           string
	confirmStopped bool
}

func (c *admitCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "admit NAME",
		Short: "Admit a moved or replaced node that cannot run join itself",
		Long: `

First make sure that no other machine has the node's data directory. With
--confirm-stopped, admit an empty node in place of the lost one.`,

		MinArgs: 1,
		Name:    &c.node,
		Flags:   c.flags,
	}
}

func (c *admitCommand) flags(f *pflag.FlagSet) {
	framework.ConfirmStoppedFlag(f, &c.confirmStopped)
}

// Run reports that a node's data directory has moved to another machine or, with --confirm-stopped, has been replaced
// by a new one there.
func (c *admitCommand) Run(ctx context.Context, s framework.Session) error {
	if c.confirmStopped {
		admitted, err := s.Monitors.AdmitReplacement(ctx, c.node)
		if err != nil {
			return err
		}
		return framework.PrintResult(s, admitted, show.Admitted)
	}

	path := framework.ItemPath(framework.PathNodes, c.node) + "/moved"
	return framework.SendRequest(ctx, s, http.MethodPost, path, nil, func(m wire.MoveResponse) string {
		return fmt.Sprintf("the in-sync replica of %s is now at %s (previously %s)", m.Node, m.Address, m.From)
	})
}
