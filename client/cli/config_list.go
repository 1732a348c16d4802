package cli

import (
	"context"

	"understudy.example/client/internal/show"
)

// configListCommand implements config list.
type configListCommand struct{}

func (*configListCommand) spec() spec {
	return spec{
		use:        "list",
		suggestFor: "get show",
		short:      "List the settings and what they mean",
	}
}

func (*configListCommand) run(ctx context.Context, s session) error {
	settings, err := s.monitors.Settings(ctx)
	if err != nil {
		return err
	}
	return printResult(s, settings, show.Settings)
}
