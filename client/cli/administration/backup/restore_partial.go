package backup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"time"

	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/archive"
	"understudy.example/client/internal/show"
	"understudy.example/client/operations/backup"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/understudy"
)

// recordTimeout limits how long a partial restore waits for the monitors, which it does not need.
const recordTimeout = 10 * time.Second

// partialFlags are the flags of backup restore that select keys.
type partialFlags struct {
	keys, prefixes []string
	database       int
	onlyMissing    bool
	overwrite      bool

	selection backup.Selection // set by checkPartial
}

func (p *partialFlags) register(f *pflag.FlagSet) {
	f.StringArrayVar(&p.keys, "key", nil, "with --map, restore only `KEY`; repeatable")
	f.StringArrayVar(&p.prefixes, "prefix", nil, "with --map, restore only keys that begin with `PREFIX`")
	f.IntVar(&p.database, "db", 0, "with --map, restore only keys of Redis database `N`")
	f.BoolVar(&p.onlyMissing, "only-missing", false, "keep selected live keys that differ")
	f.BoolVar(&p.overwrite, "overwrite", false, "replace selected live keys that differ")
}

func (p *partialFlags) isSet() bool { return p.selection.Database != nil || len(p.selection.Names) > 0 }

func (p *partialFlags) conflicts() backup.ConflictPolicy {
	switch {
	case p.onlyMissing:
		return backup.OnlyMissing
	case p.overwrite:
		return backup.Overwrite
	}
	return backup.RejectConflicts
}

// addNames decodes the values of --key or --prefix, and adds them to the selection.
func (p *partialFlags) addNames(flag string, values []string) error {
	for _, value := range values {
		if value == "" {
			return fmt.Errorf("--%[1]s is empty: specify a %[1]s, or use --replace to restore the whole map", flag)
		}
		text, err := kv.ParseKeyText(value)
		if err != nil {
			return err
		}
		p.selection.Names = append(p.selection.Names, backup.Name{Text: text, IsPrefix: flag == "prefix"})
	}
	return nil
}

// checkPartial validates the flags that select keys, and sets the selection.
func (c *restoreCommand) checkPartial(line framework.CommandLine) error {
	p := &c.partial
	if err := cmp.Or(p.addNames("key", p.keys), p.addNames("prefix", p.prefixes)); err != nil {
		return err
	}
	if line.Changed["db"] {
		p.selection.Database = &p.database
	}

	switch {
	case !p.isSet() && (p.onlyMissing || p.overwrite):
		return errors.New("--only-missing and --overwrite require --key, --prefix or --db: for a whole map, use --replace")
	case !p.isSet():
		return nil
	case p.database < 0 || p.database >= redisformat.NumDatabases:
		return fmt.Errorf("--db must be from 0 to %d", redisformat.NumDatabases-1)
	case p.onlyMissing && p.overwrite:
		return errors.New("--only-missing and --overwrite are mutually exclusive")
	case c.mapName == "":
		return errors.New("--key, --db or --prefix requires --map with the map to write to, such as --map default")
	case c.replace || c.Force:
		return errors.New("--key, --db and --prefix write to the live map, so they cannot be combined with --replace or --force")
	}
	return nil
}

// restorePartial puts the backup's selected keys into the live map.
func (c *restoreCommand) restorePartial(ctx context.Context, s framework.Session) error {
	progress := show.NewProgress(s.Stderr)
	open, contents, err := c.verifyForPartial(ctx, s, progress)
	progress.End()
	if err != nil {
		return fmt.Errorf("%w (nothing was restored)", err)
	}

	var result backup.Result
	err = s.WithMap(ctx, c.mapName, func(client *understudy.Client) (err error) {
		defer progress.End()
		result, err = backup.PartialRestore{
			Map:       c.mapName,
			From:      cmp.Or(c.sourceMap, c.mapName),
			Selection: c.partial.selection,
			Conflicts: c.partial.conflicts(),
			IgnoreAge: c.ignoreAge,
			DryRun:    c.dryRun,
			Txn:       func(ctx context.Context, t kv.Txn) (*kv.TxnResult, error) { return client.Txn(ctx, t) },
			Record:    func(ctx context.Context, r wire.PartialRestore) error { return recordPartial(ctx, s, r) },
			Progress:  progress.Show,
		}.Run(ctx, open, contents)
		return err
	})
	if err != nil {
		return err
	}

	if !c.dryRun && result.Maps[0].Keys > 0 {
		s.Notify(restoreWarning)
	}
	result.Location = contents.Location
	if s.JSON {
		return show.JSON(s.Stdout, result)
	}
	return show.Backup(s.Stdout, c.verb()+" selected keys of", result)
}

func recordPartial(ctx context.Context, s framework.Session, r wire.PartialRestore) error {
	ctx, cancel := context.WithTimeout(ctx, recordTimeout)
	defer cancel()
	_, err := admin.Send[struct{}](ctx, s.Monitors, http.MethodPost, wire.PathPartialRestore, r)
	return err
}

// verifyForPartial decodes the entire backup given by the operand, and returns a function that opens it again. It accepts
// gaps only in a backup that the operator named.
func (c *restoreCommand) verifyForPartial(
	ctx context.Context, s framework.Session, progress *show.Progress,
) (open backup.Opener, contents backup.Contents, err error) {
	if isStream(c.source) {
		if _, err := os.Stat(c.source); err != nil && c.source != "-" {
			return nil, contents, err
		}
		return nil, contents, framework.UsageError("a restore of selected keys verifies the whole backup before it writes, " +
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

	return func() (io.ReadCloser, error) {
		src, err := file.Open(ctx)
		if err != nil {
			return nil, err
		}
		return struct {
			io.Reader
			io.Closer
		}{framework.Interruptible(ctx, src), src}, nil
	}, contents, nil
}
