package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/archive"
	"understudy.example/client/internal/show"
	"understudy.example/client/operations/backup"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/understudy"
)

// restoreWarning follows every completed restore.
const restoreWarning = "warning: a restore brings back the jobs that have finished and the sessions that have ended " +
	"since the backup. Workers run those jobs again, so check the queues before you start them"

// restoreCommand implements backup restore.
type restoreCommand struct {
	source    string
	mapName   string // empty means all maps, even if the login file selects one
	sourceMap string
	prefix    string
	replace   bool
	ignoreAge bool
	keyFlag
	framework.DataLossFlags
}

func (c *restoreCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:   "restore SOURCE",
		Short: "Restore an empty cluster, one map, or selected keys",
		Long: `

SOURCE is a file, - for standard input, or s3://BUCKET/KEY. A directory or an S3
prefix selects its latest complete backup. An empty cluster also gets the users
and settings. --timeout (1m) applies to each request.

Jobs that have finished and sessions that have ended since the backup return.
Stop the workers first, or they run those jobs again.`,
		Example: `
  understudy backup restore cluster.backup --map orders --replace
  understudy backup restore cluster.backup --map orders --prefix sessions/
  understudy backup restore cluster.backup --force --reason 'both nodes lost'`,

		MinArgs: 1,
		Flags:   c.flags,
		Check:   c.check,
		Timeout: backupTimeout,
	}
}

func (c *restoreCommand) flags(f *pflag.FlagSet) {
	f.StringVar(&c.mapName, "map", "", "restore one map, as `NAME`")
	f.StringVar(&c.sourceMap, "from", "", "with --map, the map's `NAME` in the backup")
	f.BoolVar(&c.replace, "replace", false, "replace the existing map, keeping it under another name")
	f.StringVar(&c.prefix, "prefix", "", "with --map, put only the keys that begin with `PREFIX`")
	f.BoolVar(&c.ignoreAge, "ignore-age", false, "count TTLs from now, instead of skipping expired keys")
	c.registerKeyFile(f, "decrypt")
	c.RegisterDataLoss(f, "restore maps whose replicas are all lost")
}

// check validates the restore flags. A forced restore requires a reason.
func (c *restoreCommand) check(line framework.CommandLine) error {
	if err := c.checkKeyFile(line); err != nil {
		return err
	}
	if err := framework.CheckReason(c.Reason); err != nil {
		return err
	}

	switch {
	case line.Changed["map"] && c.mapName == "":
		return errors.New("--map is empty: specify a map, or omit the flag to restore the whole cluster")
	case c.Force && c.Reason == "":
		return errors.New("--force loses all writes since the backup: it requires --reason TEXT for the event history")
	case !c.Force && (c.Reason != "" || c.ConfirmStopped || len(c.Discard) > 0):
		return errors.New("--reason, --confirm-stopped and --discard require --force")
	}

	if line.Changed["prefix"] {
		if err := c.checkPrefix(); err != nil {
			return err
		}
	}

	c.source = line.Operand()
	if c.source != "" && c.sourceMap != "" && c.mapName == "" {
		return errors.New("--from requires --map with the name to restore the map as")
	}
	return checkBackup(c.source, c.mapName)
}

// checkPrefix validates the flags that accompany --prefix, and decodes the prefix.
func (c *restoreCommand) checkPrefix() (err error) {
	switch {
	case c.prefix == "":
		return errors.New("--prefix is empty: specify a prefix, or use --replace to restore the whole map")
	case c.mapName == "":
		return errors.New("--prefix requires --map with the map to write to, such as --map default")
	case c.replace || c.Force:
		return errors.New("--prefix writes to the live map, so it cannot be combined with --replace or --force")
	}

	c.prefix, err = kv.ParseKeyText(c.prefix)
	return err
}

// Run restores the backup given by the operand.
func (c *restoreCommand) Run(ctx context.Context, s framework.Session) error {
	if err := c.readKeys(s); err != nil {
		return err
	}
	if c.prefix != "" {
		return c.restorePrefix(ctx, s)
	}

	progress := show.NewProgress(s.Stderr)
	src, contents, err := c.openForRestore(ctx, s, progress)
	progress.End()
	if err != nil {
		return fmt.Errorf("%w (nothing was restored)", err)
	}
	defer src.Close()

	return runBackupOrRestore(s, s.Stdout, "restored", progress, func(cluster backup.Cluster) (backup.Result, error) {
		target := backup.Target{
			Map: c.mapName, From: c.sourceMap, Replace: c.replace, IgnoreAge: c.ignoreAge,
		}
		if c.Force {
			target.Force = &backup.Force{
				Reason: c.Reason, ConfirmStopped: c.ConfirmStopped, Discard: c.Discard, Missing: contents.Missing,
			}
		}

		result, err := cluster.Restore(ctx, framework.Interruptible(ctx, src), target)
		if err == nil {
			progress.End()
			s.Notify(restoreWarning)
		}

		result.Location = contents.Location
		return result, cmp.Or(err, CheckRestored(result, target))
	})
}

// restorePrefix puts the backup's keys that have the prefix into the live map.
func (c *restoreCommand) restorePrefix(ctx context.Context, s framework.Session) error {
	progress := show.NewProgress(s.Stderr)
	src, contents, err := c.openVerified(ctx, s, progress)
	progress.End()
	if err != nil {
		return fmt.Errorf("%w (nothing was restored)", err)
	}
	defer src.Close()

	var result backup.Result
	err = s.WithMap(ctx, c.mapName, func(client *understudy.Client) (err error) {
		defer progress.End()
		result, err = backup.PrefixRestore{
			Map:       c.mapName,
			From:      cmp.Or(c.sourceMap, c.mapName),
			Prefix:    c.prefix,
			IgnoreAge: c.ignoreAge,
			Txn:       func(ctx context.Context, t kv.Txn) (*kv.TxnResult, error) { return client.Txn(ctx, t) },
			Progress:  progress.Show,
		}.Run(ctx, framework.Interruptible(ctx, src), contents)
		return err
	})
	if err != nil {
		return err
	}

	s.Notify(restoreWarning)
	result.Location = contents.Location
	if s.JSON {
		return show.JSON(s.Stdout, result)
	}
	return show.Backup(s.Stdout, "restored selected keys of", result)
}

// openVerified decodes the entire backup given by the operand, and then opens it again. It accepts gaps only in a backup
// that the operator named.
func (c *restoreCommand) openVerified(
	ctx context.Context, s framework.Session, progress *show.Progress,
) (src io.ReadCloser, contents backup.Contents, err error) {
	if isStream(c.source) {
		if _, err := os.Stat(c.source); err != nil && c.source != "-" {
			return nil, contents, err
		}
		return nil, contents, framework.UsageError("--prefix verifies the whole backup before it writes, " +
			"so it cannot read from a pipe: save the backup to a file first")
	}

	file, err := archive.Find(ctx, c.source, archiveOptions(s, progress, c.keys))
	if err != nil {
		return nil, contents, err
	}
	contents, err = checkFile(ctx, file)
	if err != nil && (file.Selected || !errors.Is(err, backup.ErrIncomplete)) {
		return nil, contents, err
	}

	src, err = file.Open(ctx)
	return src, contents, err
}

// openForRestore opens the backup given by the operand. It verifies a stored backup first, so that a corrupt one puts no
// load on the cluster. A stream is verified only during the restore. contents is empty unless the keys were decoded.
func (c *restoreCommand) openForRestore(
	ctx context.Context, s framework.Session, progress *show.Progress,
) (src io.ReadCloser, contents backup.Contents, err error) {
	if isStream(c.source) {
		src, _, err = openStream(ctx, s, c.source, c.keys)
		return src, contents, err
	}

	file, err := archive.Find(ctx, c.source, archiveOptions(s, progress, c.keys))
	if err != nil {
		return nil, contents, err
	}

	switch {
	case file.Selected || !file.IsIntact(ctx):
		// Decoding is slower than the checksums, but locates the first invalid line. It also finds gaps, which are
		// acceptable only in a backup that the operator named.
		contents, err = checkFile(ctx, file)
	case c.Force:
		// A lost map that is missing from the file must not be failed over. The restore itself reports invalid contents.
		contents, err = checkFile(ctx, file)
		if !errors.Is(err, archive.ErrUnreadable) {
			err = nil
		}
	}
	if err != nil {
		return nil, contents, err
	}

	src, err = file.Open(ctx)
	return src, contents, err
}

// CheckRestored returns an error if a cluster restore skipped maps that are missing from the backup.
func CheckRestored(result backup.Result, target backup.Target) error {
	if target.Map != "" || len(result.Missing) == 0 {
		return nil
	}
	return fmt.Errorf("%w: all other maps were restored. Restore each missing map from another file with --map NAME",
		backup.ErrIncomplete)
}
