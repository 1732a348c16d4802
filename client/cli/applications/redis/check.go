package redis

import (
	"context"
	"io"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/operations/program"
	"understudy.example/client/redis/migrate"
	"understudy.example/pkg/problem"
)

// checkCommand implements redis check.
type checkCommand struct {
	server redisOperand
}

func (c *checkCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "check URL|FILE",
		Short: "Report whether the workload of a Redis, or an RDB file, fits",
		Long: `

It reads the statistics and all data, and writes nothing. It exits with 0 if
the workload fits, with 1 if not, and with 3 or 4 if it cannot read Redis.
` + redisURLHelp,

		MinArgs:     1,
		Flags:       func(f *pflag.FlagSet) { c.server.register(f, "redis-password-file", "REDISCLI_AUTH") },
		UnusedFlags: framework.ConnectionFlags,
		Check:       func(line framework.CommandLine) error { return c.server.parse(line.Operand()) },
		Route:       framework.NoLogin,
		Timeout:     redisTimeout,
		FailureCode: problem.ExitUnavailable,
	}
}

func (c *checkCommand) Run(ctx context.Context, s framework.Session) error {
	from, release, err := c.server.source(ctx, s)
	if err != nil {
		return err
	}
	defer release()

	report, err := withProgress(s, func(o migrate.Options) (migrate.Report, error) { return migrate.Check(ctx, from, o) })
	if err != nil {
		return err
	}

	err = framework.PrintResult(s, report, func(w io.Writer, r migrate.Report) error {
		_, err := io.WriteString(w, r.Text())
		return err
	})
	if err != nil || report.Fits {
		return err
	}
	return &program.ExitError{Code: problem.ExitFailed}
}
