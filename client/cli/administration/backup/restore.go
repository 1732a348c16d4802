package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/archive"
	"understudy.example/client/internal/show"
	"understudy.example/client/operations/backup"
)

// restoreWarning follows every completed restore.
const restoreWarning = "warning: a restore brings back the jobs that have finished and the sessions that have ended " +
	"since the backup. Workers run those jobs again, so check the queues before you start them"

// restoreCommand implements backup restore.
type restoreCommand struct {
	source    string
	mapName   string // empty means all maps, even if the login file selects one
	sourceMap string
	replace   bool
	ignoreAge bool
	dryRun    bool
	partial   partialFlags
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

--key, --prefix and --db write to the live map. If a live key has another value
or TTL, they change nothing without --only-missing or --overwrite.

Jobs that have finished and sessions that have ended since the backup return.
Stop the workers first, or they run those jobs again.`,
		Example: `
  understudy backup restore cluster.backup --map orders --replace
  understudy backup restore cluster.backup --map orders --key cart:1 --dry-run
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
	c.partial.register(f)
	f.BoolVar(&c.dryRun, "dry-run", false, "report what would be restored, and change nothing")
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

	if err := c.checkPartial(line); err != nil {
		return err
	}

	c.source = line.Operand()
	if c.source != "" && c.sourceMap != "" && c.mapName == "" {
		return errors.New("--from requires --map with the name to restore the map as")
	}
	return checkBackup(c.source, c.mapName)
}

// Run restores the backup given by the operand.
func (c *restoreCommand) Run(ctx context.Context, s framework.Session) error {
	if err := c.readKeys(s); err != nil {
		return err
	}
	if c.partial.isSet() {
		return c.restorePartial(ctx, s)
	}

	progress := show.NewProgress(s.Stderr)
	src, contents, err := c.openForRestore(ctx, s, progress)
	progress.End()
	if err != nil {
		return fmt.Errorf("%w (nothing was restored)", err)
	}
	defer src.Close()

	return runBackupOrRestore(s, s.Stdout, c.verb(), progress, func(cluster backup.Cluster) (backup.Result, error) {
		target := backup.Target{
			Map: c.mapName, From: c.sourceMap, Replace: c.replace, IgnoreAge: c.ignoreAge, DryRun: c.dryRun,
		}
		if c.Force {
			target.Force = &backup.Force{
				Reason: c.Reason, ConfirmStopped: c.ConfirmStopped, Discard: c.Discard, Missing: contents.Missing,
			}
		}

		result, err := cluster.Restore(ctx, framework.Interruptible(ctx, src), target)
		if err == nil && !c.dryRun {
			progress.End()
			s.Notify(restoreWarning)
		}

		result.Location = contents.Location
		return result, cmp.Or(err, CheckRestored(result, target))
	})
}

// verb begins the lines of the result.
func (c *restoreCommand) verb() string {
	if c.dryRun {
		return "would restore"
	}
	return "restored"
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
	if target.DryRun {
		return fmt.Errorf("%w: only the other maps would be restored", backup.ErrIncomplete)
	}
	return fmt.Errorf("%w: all other maps were restored. Restore each missing map from another file with --map NAME",
		backup.ErrIncomplete)
}
