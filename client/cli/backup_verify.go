package cli

import (
	"context"
	"errors"
	"fmt"

	"understudy.example/client/internal/archive"
	"understudy.example/client/internal/show"
	"understudy.example/client/operations/backup"
	"understudy.example/pkg/protocol"
)

// backupVerifyCommand implements backup verify.
type backupVerifyCommand struct {
	source string
}

func (c *backupVerifyCommand) spec() spec {
	return spec{
		use:        "verify SOURCE",
		suggestFor: "check",
		short:      "Verify a backup, and list its contents",
		long: `

SOURCE is a file, - for standard input, or s3://BUCKET/KEY. A directory or an S3
prefix selects its latest complete backup. No cluster is needed.`,

		minArgs:     1,
		unusedFlags: connectionFlags,
		check:       c.check,
		route:       noLogin,
		timeout:     backupTimeout,
	}
}

func (c *backupVerifyCommand) check(line commandLine) error {
	c.source = line.operand()
	return checkBackup(c.source, "")
}

// run reads the entire backup given by the operand, and prints a summary.
func (c *backupVerifyCommand) run(ctx context.Context, s session) error {
	contents, err := c.readContents(ctx, s)
	protocol.SortMaps(contents.Maps, func(m backup.Map) string { return m.Name })
	switch {
	case err != nil && !errors.Is(err, backup.ErrIncomplete):
		return err
	case s.json:
		return errors.Join(err, contents.CheckCollections(), show.JSON(s.Stdout, contents))
	}
	return errors.Join(err, contents.CheckCollections(), show.BackupContents(s.Stdout, contents))
}

// readContents verifies the backup given by the operand.
func (c *backupVerifyCommand) readContents(ctx context.Context, s session) (backup.Contents, error) {
	if !isStream(c.source) {
		progress := show.NewProgress(s.Stderr)
		defer progress.End()

		file, err := archive.Find(ctx, c.source, archiveOptions(s, progress))
		if err != nil {
			return backup.Contents{}, err
		}
		return checkFile(ctx, file)
	}

	src, name, err := openStream(s, c.source)
	if err != nil {
		return backup.Contents{}, err
	}
	defer src.Close()

	contents, err := backup.Check(interruptible(ctx, src))
	if err != nil {
		err = fmt.Errorf("%s: %w", name, err)
	}
	return contents, err
}
