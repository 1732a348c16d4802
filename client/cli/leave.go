package cli

import (
	"context"

	"github.com/spf13/pflag"

	"understudy.example/client/operations/setup"
)

// leaveCommand implements leave.
type leaveCommand struct {
	options setup.Options
}

func (c *leaveCommand) spec() spec {
	return spec{
		use:        "leave",
		suggestFor: "down logout",
		short:      "Remove this machine from its cluster",
		long: `

It moves primaries away, removes the machine's node and monitor, stops their
services, and moves their data, settings and secret aside, so that the machine
can join again. Nothing is deleted. The cluster's only monitor cannot leave.
Repeat the command if it was interrupted. The default timeout is 10m.`,

		flags:   c.flags,
		check:   checkMachineCommand,
		route:   noLogin,
		timeout: setup.DefaultTimeout,
	}
}

func (c *leaveCommand) flags(f *pflag.FlagSet) {
	f.BoolVar(&c.options.Force, "force", false, "leave even if a map loses its last in-sync standby")
}

func (c *leaveCommand) run(ctx context.Context, s session) error {
	ctx, cancel := context.WithTimeout(ctx, s.timeout)
	defer cancel()
	return setup.Leave(ctx, s.Machine, c.options, s.Stdout)
}
