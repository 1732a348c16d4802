package backup

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/archive"
	"understudy.example/client/internal/show"
	"understudy.example/client/operations/backup"
	"understudy.example/pkg/protocol"
)

// verifyCommand implements backup verify.
type verifyCommand struct {
	source string
	keyFlag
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
		Flags:       func(f *pflag.FlagSet) { c.registerKeyFile(f, "decrypt") },
		Check:       c.check,
		Route:       framework.NoLogin,
		Timeout:     backupTimeout,
	}
}

func (c *verifyCommand) check(line framework.CommandLine) error {
	if err := c.checkKeyFile(line); err != nil {
		return err
	}

	c.source = line.Operand()
	return checkBackup(c.source, "")
}

// Run reads the entire backup given by the operand, and prints a summary.
func (c *verifyCommand) Run(ctx context.Context, s framework.Session) error {
	if err := c.readKeys(s); err != nil {
		return err
	}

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

		file, err := archive.Find(ctx, c.source, archiveOptions(s, progress, c.keys))
		if err != nil {
			return backup.Contents{}, err
		}
		return checkFile(ctx, file)
	}

	src, name, err := openStream(ctx, s, c.source, c.keys)
	if err != nil {
		return backup.Contents{}, err
	}
	defer src.Close()

	contents, err := backup.Check(src)
	if err != nil {
		err = fmt.Errorf("%s: %w", name, err)
	}
	return contents, err
}
