package cli

import (
	"cmp"
	"context"
	"errors"
	"net/http"

	"github.com/spf13/pflag"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/transport/wire"
)

// failoverCommand implements failover.
type failoverCommand struct {
	to      string
	mapName string
	dryRun  bool
	dataLossFlags
}

func (c *failoverCommand) spec() spec {
	return spec{
		use:        "failover",
		suggestFor: "explain promote",
		short:      "Replace a primary that does not respond",
		long: `

The new primary must have every acknowledged write. --force accepts one that
does not, and requires --to and --reason. In a pair of nodes, all maps move
together, except with --force or a --map other than default.`,
		example: `
  understudy failover --dry-run
  understudy failover --to app2 --force --reason 'app1 is lost'`,

		timeout: primaryChangeTimeout,
		mapName: &c.mapName,
		flags:   c.flags,
		check:   c.check,
	}
}

func (c *failoverCommand) flags(f *pflag.FlagSet) {
	toFlag(f, &c.to)
	f.BoolVar(&c.dryRun, "dry-run", false, "only show which nodes could be promoted")
	c.registerDataLoss(f, "accept the loss of acknowledged writes")
}

// check validates the failover flags. A forced failover requires a target and a reason.
func (c *failoverCommand) check(commandLine) error {
	if err := checkReason(c.reason); err != nil {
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
		Reason:         c.reason,
		Force:          c.force,
		ConfirmStopped: c.confirmStopped,
		Discard:        c.discard,
	}
}

func (c *failoverCommand) run(ctx context.Context, s session) error {
	if c.dryRun {
		return explainFailover(ctx, s)
	}

	changed, err := admin.Send[wire.PrimaryChangeResponse](ctx, s.monitors, http.MethodPost, "/v1/failover", c.request())
	if err != nil {
		return err
	}
	return printPrimaryChange(ctx, s, changed)
}

// explainFailover prints what a failover would do. It begins with the findings of the status, so that both name the same
// cause.
func explainFailover(ctx context.Context, s session) error {
	explanation, err := s.monitors.Explain(ctx)
	if err != nil {
		return err
	}
	if s.json {
		return show.JSON(s.Stdout, explanation)
	}

	status, err := s.monitors.Cluster(ctx)
	if err != nil {
		return err
	}
	return show.Explain(s.Stdout, explanation, status)
}
