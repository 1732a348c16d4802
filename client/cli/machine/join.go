package machine

import (
	"cmp"
	"context"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/operations/setup"
	"understudy.example/pkg/sys/flags"
)

// joinCommand implements join.
type joinCommand struct {
	machineFlags
}

func (c *joinCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "join",
		SuggestFor: "up",
		Short:      "Join a cluster as a node, or rejoin after an address change",
		Long: `

It reads the join token from a prompt, standard input or --token-file, never
from an argument. A machine that has already joined needs none. It waits until
the node is in sync, and is safe to repeat. In a cluster with a bucket, the
second machine also gets a monitor. The default timeout is 10m.

After an address change, repeat it on the node's machine. If the node is still
in sync, as when all machines were renumbered, add --confirm-stopped.`,
		Example: `
  ssh small understudy cluster token | understudy join`,

		MaxArgs: framework.UnlimitedArgs,
		Flags:   c.flags,
		Check:   c.check,
		Route:   framework.NoLogin,
		Timeout: setup.DefaultTimeout,
	}
}

func (c *joinCommand) flags(f *pflag.FlagSet) {
	c.registerMachine(f, "the node's `NAME` (default: the host name)")
	flags.SizeVar(f, &c.options.Memory, "memory", "the node's memory `SIZE` (default: detected)")
	f.BoolVar(&c.options.Async, "async", false, "join as an asynchronous standby")
	f.BoolVar(&c.options.Replace, "replace", false, "replace the lost node of the same name")
	framework.ConfirmStoppedFlag(f, &c.options.ConfirmStopped)
}

func (c *joinCommand) check(line framework.CommandLine) error {
	c.hasTokenFile = line.Changed["token-file"]
	return cmp.Or(framework.CheckMachineCommand(line), c.checkOptions(line))
}

func (c *joinCommand) Run(ctx context.Context, s framework.Session) error {
	ctx, cancel := context.WithTimeout(ctx, s.Timeout)
	defer cancel()

	token, err := c.ReadToken(ctx, s.Process)
	if err != nil {
		return err
	}
	return setup.Join(ctx, s.Machine, c.options, token, s.Stdout)
}
