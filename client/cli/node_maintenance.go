package cli

import (
	"context"
	"errors"
	"net/http"

	"github.com/spf13/pflag"

	"understudy.example/pkg/transport/wire"
)

// nodeMaintenanceCommand implements node maintenance.
type nodeMaintenanceCommand struct {
	node  string
	on    bool
	force bool
}

func (c *nodeMaintenanceCommand) spec() spec {
	return spec{
		use:        "maintenance NAME on|off",
		suggestFor: "drain",
		short:      "Start or end maintenance of a node",
		long: `

During maintenance, no map depends on the node's replicas.`,

		minArgs: 2,
		flags:   c.flags,
		check:   c.check,
	}
}

func (c *nodeMaintenanceCommand) flags(f *pflag.FlagSet) {
	minReplicasFlag(f, &c.force)
}

func (c *nodeMaintenanceCommand) check(line commandLine) error {
	node, state := line.operands[0], line.operands[1]
	if node == "" || (state != "on" && state != "off") {
		return errors.New("expected a node name followed by on or off")
	}

	c.node = node
	c.on = state == "on"
	return nil
}

func (c *nodeMaintenanceCommand) run(ctx context.Context, s session) error {
	path := itemPath(pathNodes, c.node) + "/maintenance" + forceQuery(c.force)
	return sendRequest(ctx, s, http.MethodPut, path, wire.Maintenance{On: c.on}, func(status wire.Maintenance) string {
		switch {
		case status.NeededReason != "":
			return status.Node + " is in maintenance, but do not stop it or remove its data yet: " + status.NeededReason
		case status.On:
			return status.Node + " is in maintenance and no map depends on it; end it with understudy node maintenance " + status.Node + " off"
		}
		return status.Node + " is no longer in maintenance"
	})
}
