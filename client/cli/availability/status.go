package availability

import (
	"context"
	"time"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/status/diagnose"
	"understudy.example/pkg/transport/wire"
)

// statusCommand implements status.
type statusCommand struct{}

func (*statusCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "status",
		SuggestFor: "members",
		Short:      "Show nodes, monitors and problems",
		Long: `

-o wide adds epochs, journal positions and versions.
--monitor may also name a node.`,

		HasWideOutput: true,
		Route:         framework.ToLocalNode,
	}
}

// Run prints the cluster status.
func (*statusCommand) Run(ctx context.Context, s framework.Session) error {
	c, err := s.Monitors.Cluster(ctx)
	if err != nil {
		return err
	}
	if !s.JSON {
		return show.Status(s.Stdout, c, show.StatusOptions{
			Wide:  s.Format == "wide",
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
