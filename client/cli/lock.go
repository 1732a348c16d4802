package cli

import (
	"context"
	"errors"
	"os"
	"os/signal"

	"github.com/spf13/pflag"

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

func (c *lockCommand) spec() spec {
	return spec{
		use:   "lock NAME [flags] -- COMMAND...",
		short: "Run a command while holding a lock",
		long: `

The exit code is that of COMMAND, or 4 if the lock was not acquired in time.`,
		example: `
  understudy lock report --skip --hold 10m -- ./report.sh`,

		minArgs:     1,
		runsProgram: true,
		mapName:     &c.mapName,
		flags:       c.flags,
		unusedFlags: "output",
		check:       c.check,
		route:       toAny,
	}
}

func (c *lockCommand) flags(f *pflag.FlagSet) {
	f.DurationVar(&c.options.Wait, "wait", 0, "wait at most this `TIME`, not forever; 0 does not wait")
	f.BoolVar(&c.options.Skip, "skip", false, "if the lock is held, exit 0 silently (for cron)")
	f.DurationVar(&c.options.Hold, "hold", 0, "hold the lock for at least this `TIME`")

	c.options.TTL = lock.DefaultTTL
	f.Var((*ttlValue)(&c.options.TTL), "ttl", "`TIME` the lock outlives a lost machine")
}

func (c *lockCommand) check(line commandLine) error {
	if c.options.Wait < 0 {
		return errors.New("--wait is negative")
	}

	c.program = line.program
	c.options.Name = line.operand()
	c.options.NoWait = line.changed["wait"] && c.options.Wait == 0
	return c.options.Validate()
}

// run runs the program while holding the lock given by the operand. If the program fails, it returns a
// [program.ExitError] with the exit code.
func (c *lockCommand) run(ctx context.Context, s session) error {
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
	o.Notify = s.notify
	return s.withMap(ctx, c.mapName, func(client *understudy.Client) error {
		o.Client = client
		code, err := lock.Run(ctx, o)
		if code != 0 {
			return &program.ExitError{Code: code}
		}
		return err
	})
}
