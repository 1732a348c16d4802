package config

import (
	"context"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/show"
)

// listCommand implements config list.
type listCommand struct{}

func (*listCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "list",
		SuggestFor: "get show",
		Short:      "List the settings and what they mean",
	}
}

func (*listCommand) Run(ctx context.Context, s framework.Session) error {
	settings, err := s.Monitors.Settings(ctx)
	if err != nil {
		return err
	}
	return framework.PrintResult(s, settings, show.Settings)
}
