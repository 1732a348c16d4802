package maps

import (
	"context"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/show"
)

// listCommand implements map list.
type listCommand struct{}

func (*listCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "list",
		Short: "List the maps, with their sizes, limits and growth",
	}
}

func (*listCommand) Run(ctx context.Context, s framework.Session) error {
	maps, err := s.Monitors.Maps(ctx)
	if err != nil {
		return err
	}
	return framework.PrintResult(s, maps, show.Maps)
}
