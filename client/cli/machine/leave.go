package machine

import (
	"context"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/operations/setup"
)

// leaveCommand implements leave.
type leaveCommand struct {
	options setup.Options
}

func (c *leaveCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "leave",
		SuggestFor: "down logout",
		Short:      "Remove this machine from its cluster",
		Long: `

It moves primaries away, removes the machine's node and monitor, stops their
services, and moves their data, settings and secret aside, so that the machine
can join again. Nothing is deleted. The cluster's only monitor cannot leave.
Repeat the command if it was interrupted. The default timeout is 10m.`,

		Flags:   c.flags,
		Check:   framework.CheckMachineCommand,
		Route:   framework.NoLogin,
		Timeout: setup.DefaultTimeout,
	}
}

func (c *leaveCommand) flags(f *pflag.FlagSet) {
	f.BoolVar(&c.options.Force, "force", false, "leave even if a map loses its last in-sync standby")
}

func (c *leaveCommand) Run(ctx context.Context, s framework.Session) error {
	ctx, cancel := context.WithTimeout(ctx, s.Timeout)
	defer cancel()
	return setup.Leave(ctx, s.Machine, c.options, s.Stdout)
}
