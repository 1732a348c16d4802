package maps

import (
	"context"
	"time"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/sys/wake"
)

// rateInterval is the interval between the two samples from which map list computes write rates.
const rateInterval = 500 * time.Millisecond

// listCommand implements map list.
type listCommand struct{}

func (*listCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "list",
		Short: "List the maps",
	}
}

// Run prints all maps. The table includes write rates and takes two samples; JSON output takes one.
func (*listCommand) Run(ctx context.Context, s framework.Session) error {
	before, err := s.Monitors.Maps(ctx)
	if err != nil {
		return err
	}
	if s.JSON {
		return show.JSON(s.Stdout, before)
	}

	start := time.Now()
	if err := wake.Sleep(ctx, rateInterval); err != nil {
		return err
	}

	current, err := s.Monitors.Maps(ctx)
	if err != nil {
		return err
	}
	return show.Maps(s.Stdout, before, current, time.Since(start))
}
