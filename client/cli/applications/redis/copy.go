package redis

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/show"
	"understudy.example/client/redis/migrate"
)

// copyCommand implements redis copy.
type copyCommand struct {
	from, to redisOperand
	replace  bool
}

func (c *copyCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "copy FROM TO",
		SuggestFor: "migrate",
		Short:      "Copy and verify the data of one Redis URL to another",
		Long: `

Stop the clients of both first. It copies all databases with their TTLs, or one
if both URLs end in /N, and fails if it skipped anything or the source changed.
Keys that only the target has are kept. Rerun a failed copy with --replace.
` + redisURLHelp,

		MinArgs:     2,
		Flags:       c.flags,
		UnusedFlags: framework.ConnectionFlags,
		Check:       c.check,
		Route:       framework.NoLogin,
		Timeout:     redisTimeout,
	}
}

func (c *copyCommand) flags(f *pflag.FlagSet) {
	c.from.register(f, "from-password-file", "REDIS_FROM_PASSWORD")
	c.to.register(f, "to-password-file", "REDIS_TO_PASSWORD")
	f.BoolVar(&c.replace, "replace", false, "overwrite keys in a target that is not empty")
}

func (c *copyCommand) check(line framework.CommandLine) error {
	if err := c.from.parse(line.Operands[0]); err != nil {
		return fmt.Errorf("source: %w", err)
	}
	if err := c.to.parse(line.Operands[1]); err != nil {
		return fmt.Errorf("target: %w", err)
	}
	if c.from.envFile != "" || c.to.envFile != "" {
		return nil // Run checks the databases once it has read the files.
	}
	return c.checkDatabases()
}

func (c *copyCommand) checkDatabases() error {
	if c.from.endpoint.HasDatabase() != c.to.endpoint.HasDatabase() {
		return errors.New("only one URL selects a database: end both in /N to copy one, or neither to copy all")
	}
	return nil
}

func (c *copyCommand) Run(ctx context.Context, s framework.Session) error {
	from, err := c.from.resolve(ctx, s)
	if err != nil {
		return err
	}
	to, err := c.to.resolve(ctx, s)
	if err != nil {
		return err
	}
	if err := c.checkDatabases(); err != nil {
		return err
	}

	progress := show.NewProgress(s.Stderr)
	options := migrate.Options{Timeout: s.Timeout, Progress: progress.ShowText}
	if !show.IsTerminal(s.Stderr) {
		options.Progress = framework.LogProgress(s)
	}
	result, err := migrate.Copy(ctx, from, to, c.replace, options)
	progress.End()
	if err != nil {
		return err
	}

	fmt.Fprint(s.Stderr, result.Warnings.Text("warning"), result.Skipped.Text("skipped"))
	err = framework.PrintResult(s, result, func(w io.Writer, r migrate.CopyResult) error {
		_, err := fmt.Fprintf(w, "keys copied and verified: %d\n", r.Keys)
		return err
	})
	if err == nil && len(result.Skipped) > 0 {
		return errors.New("the copy is incomplete: resolve what was skipped, and rerun it with --replace")
	}
	return err
}
