package backup

import (
	"context"
	"errors"
	"fmt"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/archive"
	"understudy.example/client/internal/show"
	"understudy.example/client/operations/backup"
	"understudy.example/pkg/protocol"
)

// verifyCommand implements backup verify.
type verifyCommand struct {
	source string
}

func (c *verifyCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "verify SOURCE",
		SuggestFor: "check",
		Short:      "Verify a backup, and list its contents",
		Long: `

SOURCE is a file, - for standard input, or s3://BUCKET/KEY. A directory or an S3
prefix selects its latest complete backup. No cluster is needed.`,

		MinArgs:     1,
		UnusedFlags: framework.ConnectionFlags,
		Check:       c.check,
		Route:       framework.NoLogin,
		Timeout:     backupTimeout,
	}
}

func (c *verifyCommand) check(line framework.CommandLine) error {
	c.source = line.Operand()
	return checkBackup(c.source, "")
}

// Run reads the entire backup given by the operand, and prints a summary.
func (c *verifyCommand) Run(ctx context.Context, s framework.Session) error {
	contents, err := c.readContents(ctx, s)
	protocol.SortMaps(contents.Maps, func(m backup.Map) string { return m.Name })
	switch {
	case err != nil && !errors.Is(err, backup.ErrIncomplete):
		return err
	case s.JSON:
		return errors.Join(err, contents.CheckCollections(), show.JSON(s.Stdout, contents))
	}
	return errors.Join(err, contents.CheckCollections(), show.BackupContents(s.Stdout, contents))
}

// readContents verifies the backup given by the operand.
func (c *verifyCommand) readContents(ctx context.Context, s framework.Session) (backup.Contents, error) {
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

	contents, err := backup.Check(framework.Interruptible(ctx, src))
	if err != nil {
		err = fmt.Errorf("%s: %w", name, err)
	}
	return contents, err
}
