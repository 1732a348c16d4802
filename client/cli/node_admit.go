package cli

import (
	"context"
	"fmt"
	"net/http"

	"github.com/spf13/pflag"

	"understudy.example/client/internal/show"
	"understudy.example/pkg/transport/wire"
)

// nodeAdmitCommand implements node admit.
type nodeAdmitCommand struct {
	node           string
	confirmStopped bool
}

func (c *nodeAdmitCommand) spec() spec {
	return spec{
		use:        "admit NAME",
		suggestFor: "moved",
		short:      "Admit a moved or replaced node that cannot run join itself",
		long: `

First make sure that no other machine has the node's data directory. With
--confirm-stopped, admit an empty node in place of the lost one.`,

		minArgs: 1,
		name:    &c.node,
		flags:   c.flags,
	}
}

func (c *nodeAdmitCommand) flags(f *pflag.FlagSet) {
	confirmStoppedFlag(f, &c.confirmStopped)
}

// run reports that a node's data directory has moved to another machine or, with --confirm-stopped, has been replaced
// by a new one there.
func (c *nodeAdmitCommand) run(ctx context.Context, s session) error {
	if c.confirmStopped {
		admitted, err := s.monitors.AdmitReplacement(ctx, c.node)
		if err != nil {
			return err
		}
		return printResult(s, admitted, show.Admitted)
	}

	path := itemPath(pathNodes, c.node) + "/moved"
	return sendRequest(ctx, s, http.MethodPost, path, nil, func(m wire.MoveResponse) string {
		return fmt.Sprintf("the in-sync replica of %s is now at %s (previously %s)", m.Node, m.Address, m.From)
	})
}
