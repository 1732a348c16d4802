package cli

import (
	"context"

	"understudy.example/client/internal/archive"
	"understudy.example/client/internal/show"
)

// backupListCommand implements backup list.
type backupListCommand struct {
	dest string
}

func (c *backupListCommand) spec() spec {
	return spec{
		use:        "list DEST",
		suggestFor: "ls",
		short:      "List the backups in a directory or S3 prefix",
		long: `

It shows each one's time, size and whether it is complete, but does not verify
it. No cluster is needed.`,

		minArgs:     1,
		unusedFlags: connectionFlags,
		check:       c.check,
		route:       noLogin,
		timeout:     backupTimeout,
	}
}

func (c *backupListCommand) check(line commandLine) error {
	c.dest = line.operand()
	return checkBackup(c.dest, "")
}

// run prints the backups in the directory or S3 prefix given by the operand.
func (c *backupListCommand) run(ctx context.Context, s session) error {
	dest, err := archive.Open(ctx, c.dest, archiveOptions(s, show.NewProgress(s.Stderr)))
	if err != nil {
		return err
	}
	backups, err := dest.List(ctx)
	if err != nil {
		return err
	}

	if s.json {
		return show.JSON(s.Stdout, map[string][]archive.Backup{"backups": backups})
	}
	return show.Backups(s.Stdout, backups)
}
