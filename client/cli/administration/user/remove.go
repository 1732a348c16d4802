package user

import (
	"context"
	"net/http"

	"understudy.example/client/cli/framework"
	"understudy.example/pkg/transport/wire"
)

// removeCommand implements user remove.
type removeCommand struct {
	user string
}

func (c *removeCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "remove NAME",
		SuggestFor: "delete",
		Short:      "Remove a user and cancel their requests",
		MinArgs:    1,
		Name:       &c.user,
	}
}

func (c *removeCommand) Run(ctx context.Context, s framework.Session) error {
	return changeUser(ctx, s, userChange{
		user:    c.user,
		method:  http.MethodDelete,
		path:    framework.ItemPath(wire.PathUsers, c.user),
		outcome: "was removed",
	})
}
