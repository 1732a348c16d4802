package cli

import (
	"context"
	"net/http"

	"understudy.example/pkg/transport/wire"
)

// userRemoveCommand implements user remove.
type userRemoveCommand struct {
	user string
}

func (c *userRemoveCommand) spec() spec {
	return spec{
		use:        "remove NAME",
		suggestFor: "delete",
		short:      "Remove a user and cancel their requests",
		minArgs:    1,
		name:       &c.user,
	}
}

func (c *userRemoveCommand) run(ctx context.Context, s session) error {
	return changeUser(ctx, s, userChange{
		user:    c.user,
		method:  http.MethodDelete,
		path:    itemPath(wire.PathUsers, c.user),
		outcome: "was removed",
	})
}
