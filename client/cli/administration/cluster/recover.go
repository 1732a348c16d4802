package cluster

import (
	"context"
	"errors"
	"net/http"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

// recoverCommand implements cluster recover.
type recoverCommand struct {
	to     string
	force  bool
	reason string
}

func (c *recoverCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "recover",
		Short: "Rebuild the monitors' lost state from the nodes",
		Long: `

Each map gets a node that has all its writes as primary. --reason is required.`,

		Flags: c.flags,
		Check: c.check,
	}
}

func (c *recoverCommand) flags(f *pflag.FlagSet) {
	framework.ToFlag(f, &c.to)
	f.BoolVar(&c.force, "force", false, "accept the loss of writes that only other nodes have")
	framework.ReasonFlag(f, &c.reason)
}

func (c *recoverCommand) check(line framework.CommandLine) error {
	if err := framework.CheckReason(c.reason); err != nil {
		return err
	}

	switch {
	case c.reason == "":
		return errors.New("--reason TEXT is required for the event history")
	case line.Changed["to"] && c.to == "":
		return errors.New("--to is empty")
	}
	return nil
}

// Run rebuilds a lost registry from the nodes. It prints the nodes' reports even if the rebuild is rejected,
// because the operator needs them to choose another node.
func (c *recoverCommand) Run(ctx context.Context, s framework.Session) error {
	req := wire.RebuildRequest{Node: c.to, Reason: c.reason, Force: c.force}
	rebuilt, err := admin.Send[wire.RebuildResponse](ctx, s.Monitors, http.MethodPost, wire.PathRebuild, req)
	switch {
	case problem.CodeOf(err) == problem.WouldLoseData || problem.CodeOf(err) == problem.NotFound:
		if evidence, readErr := s.Monitors.Evidence(ctx); readErr == nil {
			_ = show.Evidence(s.Stderr, evidence.Reports) // the rejection is the error to report
		}
		return err
	case err != nil:
		return err
	case s.JSON:
		return show.JSON(s.Stdout, rebuilt)
	}
	return show.Rebuilt(s.Stdout, rebuilt)
}
