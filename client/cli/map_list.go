package cli

import (
	"context"
	"time"

	"understudy.example/client/internal/show"
	"understudy.example/pkg/sys/wake"
)

// rateInterval is the interval between the two samples from which map list computes write rates.
const rateInterval = 500 * time.Millisecond

// mapListCommand implements map list.
type mapListCommand struct{}

func (*mapListCommand) spec() spec {
	return spec{
		use:   "list",
		short: "List the maps",
	}
}

// run prints all maps. The table includes write rates and takes two samples; JSON output takes one.
func (*mapListCommand) run(ctx context.Context, s session) error {
	before, err := s.monitors.Maps(ctx)
	if err != nil {
		return err
	}
	if s.json {
		return show.JSON(s.Stdout, before)
	}

	start := time.Now()
	if err := wake.Sleep(ctx, rateInterval); err != nil {
		return err
	}

	current, err := s.monitors.Maps(ctx)
	if err != nil {
		return err
	}
	return show.Maps(s.Stdout, before, current, time.Since(start))
}
