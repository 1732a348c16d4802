package maps

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/show"
	"understudy.example/client/operations/backup"
	"understudy.example/pkg/protocol"
)

// copyCommand implements map copy.
type copyCommand struct {
	from, to     string
	replace      bool
	confirmation string
}

func (c *copyCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "copy SOURCE TARGET",
		SuggestFor: "clone cp",
		Short:      "Copy one instant of a map, such as for staging",
		Long: `

The target changes in one step, and keeps its users and its limit. Caches start
empty. The copy has the source's jobs and sessions. --timeout (1m) applies to
each request.`,
		Example: `
  understudy map copy shop staging --replace --yes staging`,

		MinArgs: 2,
		Flags:   c.flags,
		Check:   c.check,
		Timeout: time.Minute,
	}
}

func (c *copyCommand) flags(f *pflag.FlagSet) {
	f.BoolVar(&c.replace, "replace", false, "delete the target's keys if it exists")
	f.StringVar(&c.confirmation, "yes", "", "with --replace, repeat the `TARGET`")
}

func (c *copyCommand) check(line framework.CommandLine) error {
	if len(line.Operands) == 2 {
		c.from, c.to = line.Operands[0], line.Operands[1]
	}
	if err := cmp.Or(protocol.CheckName("map", c.from), protocol.CheckName("map", c.to)); err != nil {
		return err
	}

	switch {
	case c.from == c.to:
		return errors.New("the source is also the target: choose another name for the copy")
	case c.replace && c.confirmation != c.to:
		return fmt.Errorf("this deletes all data in map %s: confirm with --yes %s", c.to, c.to)
	case !c.replace && line.Changed["yes"]:
		return errors.New("--yes requires --replace: nothing else needs confirmation")
	}
	return nil
}

func (c *copyCommand) Run(ctx context.Context, s framework.Session) error {
	progress := show.NewProgress(s.Stderr)
	cluster, closeCluster, err := s.OpenForBackup(progress)
	if err != nil {
		return err
	}
	defer closeCluster()

	result, err := cluster.Copy(ctx, c.from, c.to, c.replace)
	progress.End()
	if err != nil {
		return err
	}

	s.Notify(fmt.Sprintf("warning: map %s has the jobs and sessions of map %s. Workers run those jobs again, "+
		"so remove them before you start an application on the copy", c.to, c.from))
	return framework.PrintResult(s, result, func(w io.Writer, r backup.Result) error {
		return show.Backup(w, "copied "+c.from+" to", r)
	})
}
