package cli

import (
	"cmp"
	"context"

	"github.com/spf13/pflag"

	"understudy.example/client/operations/setup"
	"understudy.example/pkg/sys/flags"
)

// joinCommand implements join.
type joinCommand struct {
	machineFlags
}

func (c *joinCommand) spec() spec {
	return spec{
		use:        "join",
		suggestFor: "up moved",
		short:      "Join a cluster as a node, or rejoin after an address change",
		long: `

It reads the join token from a prompt, standard input or --token-file, never
from an argument. A machine that has already joined needs none. It waits until
the node is in sync, and is safe to repeat. In a cluster with a witness, the
second machine also gets a monitor. The default timeout is 10m.

After an address change, repeat it on the node's machine. If the node is still
in sync, as when all machines were renumbered, add --confirm-stopped.`,
		example: `
  ssh small understudy cluster token | understudy join`,

		maxArgs: unlimitedArgs,
		flags:   c.flags,
		check:   c.check,
		route:   noLogin,
		timeout: setup.DefaultTimeout,
	}
}

func (c *joinCommand) flags(f *pflag.FlagSet) {
	c.registerMachine(f, "the node's `NAME` (default: the host name)")
	flags.SizeVar(f, &c.options.Memory, "memory", "the node's memory `SIZE` (default: detected)")
	f.BoolVar(&c.options.Async, "async", false, "join as an asynchronous standby")
	f.BoolVar(&c.options.Replace, "replace", false, "replace the lost node of the same name")
	confirmStoppedFlag(f, &c.options.ConfirmStopped)
}

func (c *joinCommand) check(line commandLine) error {
	c.hasTokenFile = line.changed["token-file"]
	return cmp.Or(checkMachineCommand(line), c.checkOptions(line))
}

func (c *joinCommand) run(ctx context.Context, s session) error {
	ctx, cancel := context.WithTimeout(ctx, s.timeout)
	defer cancel()

	token, err := c.readToken(ctx, s.Process)
	if err != nil {
		return err
	}
	return setup.Join(ctx, s.Machine, c.options, token, s.Stdout)
}
