package cli

import (
	"context"

	"understudy.example/client/internal/show"
)

// userListCommand implements user list.
type userListCommand struct{}

func (*userListCommand) spec() spec {
	return spec{
		use:   "list",
		short: "List the users and their grants",
	}
}

func (*userListCommand) run(ctx context.Context, s session) error {
	users, err := s.monitors.Users(ctx)
	if err != nil {
		return err
	}
	return printResult(s, users, show.Users)
}
