package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/archive"
	"understudy.example/client/internal/show"
	"understudy.example/client/operations/backup"
	"understudy.example/pkg/kv"
)

// Environment variables that supply defaults for --sse and --sse-kms-key-id.
const (
	envSSE      = "UNDERSTUDY_BACKUP_SSE"
	envSSEKeyID = "UNDERSTUDY_BACKUP_SSE_KMS_KEY_ID"
)

// saveCommand implements backup save.
type saveCommand struct {
	dest       string
	mapName    string      // empty means all maps, even if the login file selects one
	revision   kv.Revision // 0 means the current one
	keep       int         // 0 keeps all backups
	encryption archive.Encryption
	keyFlag
}

func (c *saveCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "save DEST",
		Short: "Back up all maps, users and settings",
		Long: `

DEST is a file, - for standard output, a directory, or s3://BUCKET/PREFIX. In
the last two, the backup is named automatically. S3 uses the AWS_* variables.
Those backups are compressed, like any with a key or a name that ends in .gz.
A new S3 prefix, or a DEST with encrypted backups, needs --key-file.

Writes continue during the backup. If no monitor is running, name a node with
--monitor. --timeout (1m) applies to each request.`,
		Example: `
  understudy backup save cluster.backup
  understudy backup save s3://backups/shop --keep 7
  understudy backup save undo.backup --map shop --revision 4711`,

		MinArgs:      1,
		Flags:        c.flags,
		Check:        c.check,
		Route:        framework.ToAny,
		Timeout:      backupTimeout,
		PrintsSecret: c.dest == "-",
	}
}

func (c *saveCommand) flags(f *pflag.FlagSet) {
	f.StringVar(&c.mapName, "map", "", "save only the map `NAME`, to a file or -")
	f.Uint64Var((*uint64)(&c.revision), "revision", 0, "with --map, save the map as of revision `N`")
	f.IntVar(&c.keep, "keep", 0, "keep the latest `N` backups; 0 only stores this one")
	c.registerKeyFile(f, "encrypt")
	f.StringVar(&c.encryption.Algorithm, "sse", "", "have S3 encrypt it with `TYPE` AES256 or aws:kms")
	f.StringVar(&c.encryption.KMSKeyID, "sse-kms-key-id", "", "with --sse aws:kms, the key's `ID`")
}

func (c *saveCommand) check(line framework.CommandLine) error {
	if err := c.checkKeyFile(line); err != nil {
		return err
	}

	c.dest = line.Operand()

	switch {
	case line.Changed["revision"] && c.revision == 0:
		return errors.New("--revision must be at least 1: omit it to save the current state")
	case c.revision != 0 && c.mapName == "":
		return errors.New("--revision requires --map NAME, because each map has its own revisions")
	case c.keep < 0:
		return errors.New("--keep must not be negative: use 0 to keep all backups")
	case line.Changed["keep"] && !isArchive(c.dest):
		return fmt.Errorf("--keep requires an existing directory or s3://BUCKET/PREFIX, but %q is neither", c.dest)
	case c.mapName != "" && isArchive(c.dest):
		return errors.New("--map requires a file or -, because a directory or S3 prefix holds backups of the whole cluster")
	}
	return checkBackup(c.dest, c.mapName)
}

// Run writes a backup to the file, directory or S3 prefix given by the operand, or to standard output.
func (c *saveCommand) Run(ctx context.Context, s framework.Session) error {
	// The daily service and the chart are configured with variables.
	encryption := &c.encryption
	encryption.Algorithm = cmp.Or(encryption.Algorithm, s.Env(envSSE))
	encryption.KMSKeyID = cmp.Or(encryption.KMSKeyID, s.Env(envSSEKeyID))
	if err := encryption.Check(c.dest); err != nil {
		return framework.UsageError(err.Error())
	}
	if err := c.readKeys(s); err != nil {
		return err
	}
	if err := c.keys.CheckSave(c.dest, c.keep); err != nil {
		return framework.UsageError(err.Error())
	}

	summary := s.Stdout
	if c.dest == "-" {
		// A terminal translates line endings and interleaves standard error, so a captured backup could not be
		// restored.
		if show.IsTerminal(s.Stdout) {
			return framework.UsageError("standard output is a terminal, which would corrupt the backup: " +
				"specify a file or redirect the output. With ssh, podman or docker, omit -t")
		}
		summary = s.Stderr // keep the summary out of the backup stream
	}

	progress := show.NewProgress(s.Stderr)
	return runBackupOrRestore(s, summary, "saved", progress, func(cluster backup.Cluster) (backup.Result, error) {
		result, err := c.save(ctx, s, cluster, progress)
		if err != nil && !errors.Is(err, archive.ErrNotPruned) {
			return result, err
		}

		// The backup is valid regardless. If recording fails repeatedly, the cluster status reports a problem.
		if err := cluster.Record(ctx, result); err != nil {
			s.Notify("backup complete, but failed to record it in the cluster status: " + err.Error())
		}
		return result, err
	})
}

// save writes the backup. Unless the destination is standard output, it is durable when save returns.
func (c *saveCommand) save(
	ctx context.Context, s framework.Session, cluster backup.Cluster, progress *show.Progress,
) (result backup.Result, err error) {
	if isArchive(c.dest) {
		return c.saveToArchive(ctx, s, cluster, progress)
	}

	write := func(dst io.Writer) error {
		return c.keys.Encode(dst, c.dest, func(w io.Writer) (err error) {
			result, err = c.saveTo(ctx, w, cluster)
			return err
		})
	}
	if c.dest == "-" {
		err = write(s.Stdout)
	} else {
		err = archive.WriteFile(c.dest, write)
	}
	return result, err
}

// saveTo writes the state that --map and --revision select.
func (c *saveCommand) saveTo(ctx context.Context, w io.Writer, cluster backup.Cluster) (backup.Result, error) {
	if c.revision != 0 {
		return cluster.SaveRevision(ctx, w, c.mapName, c.revision)
	}
	return cluster.Save(ctx, w, c.mapName)
}

// saveToArchive adds a backup to a directory or an S3 prefix, and applies --keep.
func (c *saveCommand) saveToArchive(
	ctx context.Context, s framework.Session, cluster backup.Cluster, progress *show.Progress,
) (backup.Result, error) {
	options := archiveOptions(s, progress, c.keys)
	options.Encryption = c.encryption
	dest, err := archive.Open(ctx, c.dest, options)
	if err != nil {
		return backup.Result{}, err
	}
	inventory, err := cluster.Inventory(ctx, "")
	if err != nil {
		return backup.Result{}, err
	}

	var result backup.Result
	location, err := dest.Save(ctx, archive.SaveRequest{
		Cluster: inventory.Cluster,
		Time:    time.Now(),
		Keep:    c.keep,
		Write: func(w io.Writer) (err error) {
			result, err = cluster.SaveInventory(ctx, w, "", inventory)
			return err
		},
	})
	result.Location = location
	return result, err
}
