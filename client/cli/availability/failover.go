package availability

import (
	"cmp"
	"context"
	"errors"
	"net/http"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/transport/wire"
)

// failoverCommand implements failover.
type failoverCommand struct {
	to      string
	mapName string
	dryRun  bool
	framework.DataLossFlags
}

func (c *failoverCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "failover",
		SuggestFor: "explain promote",
		Short:      "Replace a primary that does not respond",
		Long: `

The new primary must have every acknowledged write. --force accepts one that
does not, and requires --to and --reason. In a pair of nodes, all maps move
together, except with --force or a --map other than default.`,
		Example: `
  understudy failover --dry-run
  understudy failover --to app2 --force --reason 'app1 is lost'`,

		Timeout: primaryChangeTimeout,
		MapName: &c.mapName,
		Flags:   c.flags,
		Check:   c.check,
	}
}

func (c *failoverCommand) flags(f *pflag.FlagSet) {
	framework.ToFlag(f, &c.to)
	f.BoolVar(&c.dryRun, "dry-run", false, "only show which nodes could be promoted")
	c.RegisterDataLoss(f, "accept the loss of acknowledged writes")
}

// check validates the failover flags. A forced failover requires a target and a reason.
func (c *failoverCommand) check(framework.CommandLine) error {
	if err := framework.CheckReason(c.Reason); err != nil {
		return err
	}

	switch req := c.request(); {
	case c.dryRun && (req.Force || req.ConfirmStopped || len(req.Discard) > 0 || cmp.Or(req.To, req.Map, req.Reason) != ""):
		return errors.New("--dry-run reports on all maps and nodes, and cannot be combined with other flags")
	case req.Force && (req.To == "" || req.Reason == ""):
		return errors.New("--force may lose acknowledged writes: " +
			"it requires --to NAME, and --reason TEXT for the event history")
	case req.ConfirmStopped && !req.Force:
		return errors.New("--confirm-stopped requires --to NAME --force --reason TEXT")
	case len(req.Discard) > 0 && !req.Force:
		return errors.New("--discard requires --to NAME --force --reason TEXT")
	}
	return nil
}

func (c *failoverCommand) request() wire.PrimaryChangeRequest {
	return wire.PrimaryChangeRequest{
		Map:            c.mapName,
		To:             c.to,
		Reason:         c.Reason,
		Force:          c.Force,
		ConfirmStopped: c.ConfirmStopped,
		Discard:        c.Discard,
	}
}

func (c *failoverCommand) Run(ctx context.Context, s framework.Session) error {
	if c.dryRun {
		return explainFailover(ctx, s)
	}

	changed, err := admin.Send[wire.PrimaryChangeResponse](ctx, s.Monitors, http.MethodPost, "/v1/failover", c.request())
	if err != nil {
		return err
	}
	return printPrimaryChange(ctx, s, changed)
}

// explainFailover prints what a failover would do. It begins with the findings of the status, so that both name the same
// cause.
func explainFailover(ctx context.Context, s framework.Session) error {
	explanation, err := s.Monitors.Explain(ctx)
	if err != nil {
		return err
	}
	if s.JSON {
		return show.JSON(s.Stdout, explanation)
	}

	status, err := s.Monitors.Cluster(ctx)
	if err != nil {
		return err
	}
	return show.Explain(s.Stdout, explanation, status)
}
