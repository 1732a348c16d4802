package backup

import (
	"context"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/archive"
	"understudy.example/client/internal/show"
)

// listCommand implements backup list.
type listCommand struct {
	dest string
}

func (c *listCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "list DEST",
		SuggestFor: "ls",
		Short:      "List the backups in a directory or S3 prefix",
		Long: `

It shows each one's time, size and whether it is complete, but does not verify
it. No cluster is needed.`,

		MinArgs:     1,
		UnusedFlags: framework.ConnectionFlags,
		Check:       c.check,
		Route:       framework.NoLogin,
		Timeout:     backupTimeout,
	}
}

func (c *listCommand) check(line framework.CommandLine) error {
	c.dest = line.Operand()
	return checkBackup(c.dest, "")
}

// Run prints the backups in the directory or S3 prefix given by the operand.
func (c *listCommand) Run(ctx context.Context, s framework.Session) error {
	dest, err := archive.Open(ctx, c.dest, archiveOptions(s, show.NewProgress(s.Stderr), archive.Keys{}))
	if err != nil {
		return err
	}
	backups, err := dest.List(ctx)
	if err != nil {
		return err
	}

	if s.JSON {
		return show.JSON(s.Stdout, map[string][]archive.Backup{"backups": backups})
	}
	if len(backups) == 0 {
		s.Notify("no backups are directly in " + c.dest + ": check that it ends with their directory or prefix")
	}
	return show.Backups(s.Stdout, backups)
}
