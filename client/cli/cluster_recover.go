package cli

import (
	"context"
	"errors"
	"net/http"

	"github.com/spf13/pflag"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

// clusterRecoverCommand implements cluster recover.
type clusterRecoverCommand struct {
	to     string
	force  bool
	reason string
}

func (c *clusterRecoverCommand) spec() spec {
	return spec{
		use:        "recover",
		suggestFor: "adopt adopt-all",
		short:      "Rebuild the monitors' lost state from the nodes",
		long: `

Each map gets a node that has all its writes as primary. --reason is required.`,

		flags: c.flags,
		check: c.check,
	}
}

func (c *clusterRecoverCommand) flags(f *pflag.FlagSet) {
	toFlag(f, &c.to)
	f.BoolVar(&c.force, "force", false, "accept the loss of writes that only other nodes have")
	reasonFlag(f, &c.reason)
}

func (c *clusterRecoverCommand) check(line commandLine) error {
	if err := checkReason(c.reason); err != nil {
		return err
	}

	switch {
	case c.reason == "":
		return errors.New("--reason TEXT is required for the event history")
	case line.changed["to"] && c.to == "":
		return errors.New("--to is empty")
	}
	return nil
}

// run rebuilds a lost registry from the nodes. It prints the nodes' reports even if the rebuild is rejected,
// because the operator needs them to choose another node.
func (c *clusterRecoverCommand) run(ctx context.Context, s session) error {
	req := wire.RebuildRequest{Node: c.to, Reason: c.reason, Force: c.force}
	rebuilt, err := admin.Send[wire.RebuildResponse](ctx, s.monitors, http.MethodPost, wire.PathRebuild, req)
	switch {
	case problem.CodeOf(err) == problem.WouldLoseData || problem.CodeOf(err) == problem.NotFound:
		if evidence, readErr := s.monitors.Evidence(ctx); readErr == nil {
			_ = show.Evidence(s.Stderr, evidence.Reports) // the rejection is the error to report
		}
		return err
	case err != nil:
		return err
	case s.json:
		return show.JSON(s.Stdout, rebuilt)
	}
	return show.Rebuilt(s.Stdout, rebuilt)
}
