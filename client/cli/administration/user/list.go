package user

import (
	"context"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/show"
)

// listCommand implements user list.
type listCommand struct{}

func (*listCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "list",
		Short: "List the users and their grants",
	}
}

func (*listCommand) Run(ctx context.Context, s framework.Session) error {
	users, err := s.Monitors.Users(ctx)
	if err != nil {
		return err
	}
	return framework.PrintResult(s, users, show.Users)
}
