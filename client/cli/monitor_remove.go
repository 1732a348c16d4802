package cli

import (
	"context"
	"net/http"

	"understudy.example/pkg/transport/wire"
)

// monitorRemoveCommand implements monitor remove.
type monitorRemoveCommand struct {
	name string
}

func (c *monitorRemoveCommand) spec() spec {
	return spec{
		use:   "remove NAME",
		short: "Remove a monitor or a witness",
		long: `

With a witness, only a monitor that is down can be removed. Once the witness is
removed, a failover needs both monitors. The default timeout is 15s.`,

		minArgs: 1,
		name:    &c.name,
		timeout: membershipTimeout,
	}
}

func (c *monitorRemoveCommand) run(ctx context.Context, s session) error {
	return sendRequest(ctx, s, http.MethodDelete, itemPath(wire.PathMonitors, c.name), nil, describeMonitors)
}
