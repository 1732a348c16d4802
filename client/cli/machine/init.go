package machine

import (
	"context"
	"errors"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/operations/setup"
	"understudy.example/pkg/sys/flags"
)

// initCommand implements init.
type initCommand struct {
	machineFlags
}

func (c *initCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "init",
		Short: "Create a cluster, with its monitor on this machine",
		Long: `

It prints the token with which the nodes join. With --bucket, two machines
suffice: each runs a node and a monitor, and the bucket is their tiebreaker.
--name and --listen then apply to the node, and the monitor uses the next port.
The key file contains the access key ID, the secret, and optionally a region
and a session token, one per line. The default timeout is 10m.`,
		Example: `
  understudy init
  understudy init --bucket https://s3.example.org/votes --bucket-key-file key`,

		MaxArgs:      framework.UnlimitedArgs,
		Flags:        c.flags,
		Check:        c.check,
		Route:        framework.NoLogin,
		Timeout:      setup.DefaultTimeout,
		PrintsSecret: true,
	}
}

func (c *initCommand) flags(f *pflag.FlagSet) {
	c.registerMachine(f, "the monitor's `NAME` (default m1)")
	f.BoolVar(&c.options.Replace, "replace", false, "replace a lost monitor; needs the join token")
	f.StringVar(&c.options.BucketURL, "bucket", "", "tiebreaker `URL`: https://HOST/BUCKET/PREFIX")
	f.StringVar(&c.options.BucketKeyFile, "bucket-key-file", "", "`FILE` with the bucket's access key")
	flags.SizeVar(f, &c.options.Memory, "memory", "with --bucket, the node's memory `SIZE`")
}

func (c *initCommand) check(line framework.CommandLine) error {
	c.hasTokenFile = line.Changed["token-file"]
	if c.hasTokenFile && !c.options.Replace {
		return errors.New("--token-file requires --replace: a new cluster has no token yet")
	}
	if err := framework.CheckMachineCommand(line); err != nil {
		return err
	}

	hasBucket := line.Changed["bucket"] || line.Changed["bucket-key-file"]
	if hasBucket && c.options.BucketURL == "" && c.options.BucketKeyFile == "" {
		return errors.New("empty flag value: specify --bucket https://HOST/BUCKET/PREFIX and --bucket-key-file FILE")
	}
	return c.checkOptions(line)
}

func (c *initCommand) Run(ctx context.Context, s framework.Session) (err error) {
	ctx, cancel := context.WithTimeout(ctx, s.Timeout)
	defer cancel()

	var token setup.Token
	if c.options.Replace {
		if token, err = c.ReadToken(ctx, s.Process); err != nil {
			return err
		}
	}
	return setup.Init(ctx, s.Machine, c.options, token, s.Stdout)
}
