package availability

import (
	"context"
	"net/http"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/admin"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

// switchoverCommand implements switchover.
type switchoverCommand struct {
	to      string
	mapName string
	reason  string
}

func (c *switchoverCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "switchover",
		SuggestFor: "move-leader",
		Short:      "Change the primary without failing requests",
		Long: `

In a pair of nodes, it moves all maps, and names any that stayed behind.
A --map other than default moves alone, and is pinned until you move it back.`,

		Timeout: primaryChangeTimeout,
		MapName: &c.mapName,
		Flags:   c.flags,
		Check:   c.check,
	}
}

func (c *switchoverCommand) flags(f *pflag.FlagSet) {
	framework.ToFlag(f, &c.to)
	framework.ReasonFlag(f, &c.reason)
}

func (c *switchoverCommand) check(framework.CommandLine) error {
	return framework.CheckReason(c.reason)
}

func (c *switchoverCommand) Run(ctx context.Context, s framework.Session) error {
	req := wire.PrimaryChangeRequest{Map: c.mapName, To: c.to, Reason: c.reason}
	changed, err := admin.Send[wire.PrimaryChangeResponse](ctx, s.Monitors, http.MethodPost, "/v1/switchover", req)

	// The monitors reject a switchover to the current primary. Report success instead, so that a timer can run
	// "switchover --to NAME" periodically to pin the primary to a preferred node.
	if c.to != "" && problem.CodeOf(err) == problem.StaleVersion {
		if m, readErr := s.Monitors.Map(ctx, c.mapName); readErr == nil && m.Primary == c.to && m.Serving {
			return printPrimaryChange(ctx, s, wire.PrimaryChangeResponse{Map: m.Name, From: c.to, To: c.to, Epoch: m.Epoch})
		}
	}
	if err != nil {
		return err
	}
	return printPrimaryChange(ctx, s, changed)
}
