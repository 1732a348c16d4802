package keys

import (
	"context"
	"errors"
	"os"
	"os/signal"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/operations/lock"
	"understudy.example/client/operations/program"
	"understudy.example/pkg/understudy"
)

// lockCommand implements lock.
type lockCommand struct {
	options lock.Options
	program []string
	mapName string
}

func (c *lockCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "lock NAME [flags] -- COMMAND...",
		Short: "Run a command while holding a lock",
		Long: `

The exit code is that of COMMAND, or 4 if the lock was not acquired in time.`,
		Example: `
  understudy lock report --skip --hold 10m -- ./report.sh`,

		MinArgs:     1,
		RunsProgram: true,
		MapName:     &c.mapName,
		Flags:       c.flags,
		UnusedFlags: "output",
		Check:       c.check,
		Route:       framework.ToAny,
	}
}

func (c *lockCommand) flags(f *pflag.FlagSet) {
	f.DurationVar(&c.options.Wait, "wait", 0, "wait at most this `TIME`, not forever; 0 does not wait")
	f.BoolVar(&c.options.Skip, "skip", false, "if the lock is held, exit 0 silently (for cron)")
	f.DurationVar(&c.options.Hold, "hold", 0, "hold the lock for at least this `TIME`")

	c.options.TTL = lock.DefaultTTL
	f.Var((*ttlValue)(&c.options.TTL), "ttl", "`TIME` the lock outlives a lost machine")
}

func (c *lockCommand) check(line framework.CommandLine) error {
	if c.options.Wait < 0 {
		return errors.New("--wait is negative")
	}

	c.program = line.Program
	c.options.Name = line.Operand()
	c.options.NoWait = line.Changed["wait"] && c.options.Wait == 0
	return c.options.Validate()
}

// Run runs the program while holding the lock given by the operand. If the program fails, it returns a
// [program.ExitError] with the exit code.
func (c *lockCommand) Run(ctx context.Context, s framework.Session) error {
	// These signals cancel the wait for the lock. Once the command is running, they are forwarded to it.
	forwarded := program.ForwardedSignals()
	signals := make(chan os.Signal, len(forwarded))
	signal.Notify(signals, forwarded...)
	defer signal.Stop(signals)
	ctx, stop := signal.NotifyContext(ctx, forwarded...)
	defer stop()

	child := program.Command{
		Args:    c.program,
		Stdin:   os.Stdin,
		Stdout:  os.Stdout,
		Stderr:  os.Stderr,
		Signals: signals,
	}
	if err := child.Check(); err != nil {
		return err
	}

	o := c.options
	o.Start = child.Start
	o.Notify = s.Notify
	return s.WithMap(ctx, c.mapName, func(client *understudy.Client) error {
		o.Client = client
		code, err := lock.Run(ctx, o)
		if code != 0 {
			return &program.ExitError{Code: code}
		}
		return err
	})
}
