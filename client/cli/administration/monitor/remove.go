package monitor

import (
	"context"
	"net/http"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/transport/wire"
)

// removeCommand implements monitor remove.
type removeCommand struct {
	name string
}

func (c *removeCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "remove NAME",
		Short: "Remove a monitor or the tiebreaker bucket",
		Long: `

With a bucket, only a monitor that is down can be removed. Once the bucket is
removed, a failover needs both monitors. The bucket's NAME is "vote" unless you
chose another, which status -o wide shows. The default timeout is 15s.`,

		MinArgs: 1,
		Name:    &c.name,
		Timeout: membershipTimeout,
	}
}

func (c *removeCommand) Run(ctx context.Context, s framework.Session) error {
	path := framework.ItemPath(wire.PathMonitors, c.name)
	return framework.SendRequest(ctx, s, http.MethodDelete, path, nil, describeMonitors)
}
