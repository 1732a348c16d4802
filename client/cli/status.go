package cli

import (
	"context"
	"time"

	"understudy.example/client/internal/show"
	"understudy.example/pkg/diagnose"
	"understudy.example/pkg/transport/wire"
)

// statusCommand implements status.
type statusCommand struct{}

func (*statusCommand) spec() spec {
	return spec{
		use:        "status",
		suggestFor: "members",
		short:      "Show nodes, monitors and problems",
		long: `

-o wide adds epochs, journal positions and versions.
--monitor may also name a node.`,

		hasWideOutput: true,
		route:         toLocalNode,
	}
}

// run prints the cluster status.
func (*statusCommand) run(ctx context.Context, s session) error {
	c, err := s.monitors.Cluster(ctx)
	if err != nil {
		return err
	}
	if !s.json {
		return show.Status(s.Stdout, c, show.StatusOptions{
			Wide:  s.format == "wide",
			Color: s.Env("NO_COLOR") == "" && s.Env("TERM") != "dumb",
		})
	}

	for i := range c.Rejected {
		c.Rejected[i].Rejection.UnsafeStep = ""
	}
	return show.JSON(s.Stdout, diagnosedStatus{c, diagnose.Check(c, time.Now())})
}

// diagnosedStatus is the JSON output of the status command.
type diagnosedStatus struct {
	wire.Cluster
	Findings diagnose.Findings `json:"findings"`
}
