package node

import (
	"context"
	"errors"
	"net/http"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/transport/wire"
)

// maintenanceCommand implements node maintenance.
type maintenanceCommand struct {
	node  string
	on    bool
	force bool
}

func (c *maintenanceCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "maintenance NAME on|off",
		SuggestFor: "drain",
		Short:      "Start or end maintenance of a node",
		Long: `

During maintenance, no map depends on the node's replicas.`,

		MinArgs: 2,
		Flags:   c.flags,
		Check:   c.check,
	}
}

func (c *maintenanceCommand) flags(f *pflag.FlagSet) {
	framework.MinReplicasFlag(f, &c.force)
}

func (c *maintenanceCommand) check(line framework.CommandLine) error {
	node, state := line.Operands[0], line.Operands[1]
	if node == "" || (state != "on" && state != "off") {
		return errors.New("expected a node name followed by on or off")
	}

	c.node = node
	c.on = state == "on"
	return nil
}

func (c *maintenanceCommand) Run(ctx context.Context, s framework.Session) error {
	path := framework.ItemPath(framework.PathNodes, c.node) + "/maintenance" + framework.ForceQuery(c.force)
	req := wire.Maintenance{On: c.on}
	return framework.SendRequest(ctx, s, http.MethodPut, path, req, func(status wire.Maintenance) string {
		switch {
		case status.NeededReason != "":
			return status.Node + " is in maintenance, but do not stop it or remove its data yet: " + status.NeededReason
		case status.On:
			return status.Node + " is in maintenance and no map depends on it; end it with understudy node maintenance " + status.Node + " off"
		}
		return status.Node + " is no longer in maintenance"
	})
}
