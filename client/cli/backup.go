package cli

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"time"

	"understudy.example/client/backup"
	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/archive"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/rpc"
	"understudy.example/pkg/understudy"
)

// checkBackup validates the operand and flags common to all backup commands.
func checkBackup(args *arguments) error {
	if args.operand == "" {
		return errors.New("missing file: specify a path, s3://BUCKET/PREFIX, or - for standard input or output")
	}
	if args.mapName != "" {
		if err := protocol.CheckName("map", args.mapName); err != nil {
			return err
		}
	}
	if args.sourceMap != "" && args.mapName == "" {
		return errors.New("--from requires --map with the name to restore the map as")
	}
	return archive.CheckLocation(args.operand)
}

// checkSave validates the operand and flags of backup save.
func checkSave(args *arguments) error {
	switch {
	case args.keep < 0:
		return errors.New("--keep must not be negative: use 0 to keep all backups")
	case args.changedFlags["keep"] && !args.namesArchive():
		return fmt.Errorf("--keep requires an existing directory or s3://BUCKET/PREFIX, but %q is neither", args.operand)
	case args.mapName != "" && args.namesArchive():
		return errors.New("--map requires a file or -, because a directory or S3 prefix holds backups of the whole cluster")
	}
	return checkBackup(args)
}

// namesArchive reports whether the operand is a directory or a URL.
func (a *arguments) namesArchive() bool { return a.operand != "-" && archive.IsArchive(a.operand) }

// archiveOptions returns the options for stored backups. The caller must end progress.
func (r runner) archiveOptions(progress *show.Progress) archive.Options {
	return archive.Options{
		Encryption: r.args.encryption,
		Timeout:    r.args.timeout,
		Progress:   progress.ShowVerified,
		Notify: func(notice string) {
			progress.End()
			r.notify(notice)
		},
	}
}

// runBackupOrRestore connects package backup to the cluster, calls fn, and prints the result to w. verb is "saved" or
// "restored". A backup that is incomplete, or whose pruning failed, has both a result and an error.
func (r runner) runBackupOrRestore(
	w io.Writer, verb string, progress *show.Progress, fn func(backup.Cluster) (backup.Result, error),
) error {
	c, err := r.openLibrary()
	if err != nil {
		return err
	}
	defer c.Close()

	result, err := fn(backup.Cluster{
		Primary:  c.Service,
		Progress: progress.Show,
		Standby:  rpc.ClientOptions{Dial: r.login.Dial, Authorization: r.login.Authorization},
		Request: func(ctx context.Context, method, path string, req, response any) error {
			body, err := admin.Send[json.RawMessage](ctx, r.monitors, method, path, req)
			if err != nil {
				return err
			}
			return json.Unmarshal(body, response)
		},
	})
	progress.End()

	protocol.SortMaps(result.Maps, func(m backup.Map) string { return m.Name })
	switch {
	case err != nil && !errors.Is(err, backup.ErrIncomplete) && !errors.Is(err, archive.ErrNotPruned):
		return err
	case r.args.json:
		return errors.Join(err, show.JSON(w, result))
	}
	return errors.Join(err, show.Backup(w, verb, result))
}

// backup writes a backup to the file, directory or S3 prefix given by the operand, or to standard output.
func (r runner) backup(ctx context.Context) error {
	// The daily service and the chart are configured with variables.
	encryption := &r.args.encryption
	encryption.Algorithm = cmp.Or(encryption.Algorithm, r.Env(envSSE))
	encryption.KMSKeyID = cmp.Or(encryption.KMSKeyID, r.Env(envSSEKeyID))
	if err := encryption.Check(r.args.operand); err != nil {
		return usageError(err.Error())
	}

	summary := r.Stdout
	if r.args.operand == "-" {
		// A terminal translates line endings and interleaves standard error, so a captured backup could not be
		// restored.
		if show.IsTerminal(r.Stdout) {
			return usageError("standard output is a terminal, which would corrupt the backup: " +
				"specify a file or redirect the output. With ssh, podman or docker, omit -t")
		}
		summary = r.Stderr // keep the summary out of the backup stream
	}

	progress := show.NewProgress(r.Stderr)
	return r.runBackupOrRestore(summary, "saved", progress, func(c backup.Cluster) (backup.Result, error) {
		result, err := r.save(ctx, c, progress)
		if err != nil && !errors.Is(err, archive.ErrNotPruned) {
			return result, err
		}

		// The backup is valid regardless. If recording fails repeatedly, the cluster status reports a problem.
		if err := c.Record(ctx, result); err != nil {
			r.notify("backup complete, but failed to record it in the cluster status: " + err.Error())
		}
		return result, err
	})
}

// save writes the backup. Unless the destination is standard output, it is durable when save returns.
func (r runner) save(ctx context.Context, c backup.Cluster, progress *show.Progress) (result backup.Result, err error) {
	switch {
	case r.args.operand == "-":
		return c.Save(ctx, r.Stdout, r.args.mapName)
	case r.args.namesArchive():
		return r.saveToArchive(ctx, c, progress)
	}

	err = archive.WriteFile(r.args.operand, func(w io.Writer) error {
		result, err = c.Save(ctx, w, r.args.mapName)
		return err
	})
	return result, err
}

// saveToArchive adds a backup to a directory or an S3 prefix, and applies --keep.
func (r runner) saveToArchive(ctx context.Context, c backup.Cluster, progress *show.Progress) (backup.Result, error) {
	dest, err := archive.Open(ctx, r.args.operand, r.archiveOptions(progress))
	if err != nil {
		return backup.Result{}, err
	}
	inventory, err := c.Inventory(ctx, "")
	if err != nil {
		return backup.Result{}, err
	}

	var result backup.Result
	location, err := dest.Save(ctx, archive.SaveRequest{
		Cluster: inventory.Cluster,
		Time:    time.Now(),
		Keep:    r.args.keep,
		Write: func(w io.Writer) (err error) {
			result, err = c.SaveInventory(ctx, w, "", inventory)
			return cmp.Or(err, result.CheckCurrent())
		},
	})
	result.Location = location
	return result, err
}

// listBackups prints the backups in the directory or S3 prefix given by the operand.
func (r runner) listBackups(ctx context.Context) error {
	dest, err := archive.Open(ctx, r.args.operand, r.archiveOptions(show.NewProgress(r.Stderr)))
	if err != nil {
		return err
	}
	backups, err := dest.List(ctx)
	if err != nil {
		return err
	}

	if r.args.json {
		return show.JSON(r.Stdout, map[string][]archive.Backup{"backups": backups})
	}
	return show.Backups(r.Stdout, backups)
}

// checkRestore validates the restore flags. A forced restore requires a reason.
func checkRestore(args *arguments) error {
	switch change := args.change; {
	case args.changedFlags["map"] && args.mapName == "":
		return errors.New("--map is empty: specify a map, or omit the flag to restore the whole cluster")
	case change.Force && change.Reason == "":
		return errors.New("--force loses all writes since the backup: it requires --reason TEXT for the event history")
	case !change.Force && (change.Reason != "" || change.ConfirmStopped || len(change.Discard) > 0):
		return errors.New("--reason, --confirm-stopped and --discard require --force")
	}

	if args.changedFlags["prefix"] {
		if err := checkRestorePrefix(args); err != nil {
			return err
		}
	}
	return checkBackup(args)
}

// checkRestorePrefix validates the flags that accompany --prefix, and decodes the prefix.
func checkRestorePrefix(args *arguments) (err error) {
	switch {
	case args.prefix == "":
		return errors.New("--prefix is empty: specify a prefix, or use --replace to restore the whole map")
	case args.mapName == "":
		return errors.New("--prefix requires --map with the map to write to, such as --map default")
	case args.replace || args.change.Force:
		return errors.New("--prefix writes to the live map, so it cannot be combined with --replace or --force")
	}

	args.prefix, err = kv.ParseKeyText(args.prefix)
	return err
}

// restore restores the backup given by the operand.
func (r runner) restore(ctx context.Context) error {
	if r.args.prefix != "" {
		return r.restorePrefix(ctx)
	}

	progress := show.NewProgress(r.Stderr)
	src, contents, err := r.openForRestore(ctx, progress)
	progress.End()
	if err != nil {
		return fmt.Errorf("%w (nothing was restored)", err)
	}
	defer src.Close()

	return r.runBackupOrRestore(r.Stdout, "restored", progress, func(c backup.Cluster) (backup.Result, error) {
		target := backup.Target{
			Map: r.args.mapName, From: r.args.sourceMap, Replace: r.args.replace, IgnoreAge: r.args.ignoreAge,
		}
		if change := r.args.change; change.Force {
			target.Force = &backup.Force{
				Reason: change.Reason, ConfirmStopped: change.ConfirmStopped, Discard: change.Discard, Missing: contents.Missing,
			}
		}
		result, err := c.Restore(ctx, &interruptibleReader{ctx: ctx, src: src}, target)
		result.Location = contents.Location
		return result, cmp.Or(err, checkRestored(result, target))
	})
}

// restorePrefix puts the backup's keys that have the prefix into the live map.
func (r runner) restorePrefix(ctx context.Context) error {
	progress := show.NewProgress(r.Stderr)
	src, contents, err := r.openVerified(ctx, progress)
	progress.End()
	if err != nil {
		return fmt.Errorf("%w (nothing was restored)", err)
	}
	defer src.Close()

	var result backup.Result
	err = r.withMap(ctx, func(c *understudy.Client) (err error) {
		defer progress.End()
		result, err = backup.PrefixRestore{
			Map:       r.args.mapName,
			From:      cmp.Or(r.args.sourceMap, r.args.mapName),
			Prefix:    r.args.prefix,
			IgnoreAge: r.args.ignoreAge,
			Txn:       func(ctx context.Context, t kv.Txn) (*kv.TxnResult, error) { return c.Txn(ctx, t) },
			Progress:  progress.Show,
		}.Run(ctx, &interruptibleReader{ctx: ctx, src: src}, contents)
		return err
	})
	if err != nil {
		return err
	}

	result.Location = contents.Location
	if r.args.json {
		return show.JSON(r.Stdout, result)
	}
	return show.Backup(r.Stdout, "restored selected keys of", result)
}

// openVerified decodes the entire backup given by the operand, and then opens it again. It accepts gaps only in a backup
// that the operator named.
func (r runner) openVerified(
	ctx context.Context, progress *show.Progress,
) (src io.ReadCloser, contents backup.Contents, err error) {
	if r.args.namesStream() {
		if _, err := os.Stat(r.args.operand); err != nil && r.args.operand != "-" {
			return nil, contents, err
		}
		return nil, contents, usageError("--prefix verifies the whole backup before it writes, " +
			"so it cannot read from a pipe: save the backup to a file first")
	}

	file, err := archive.Find(ctx, r.args.operand, r.archiveOptions(progress))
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

// checkRestored returns an error if a cluster restore skipped maps that are missing from the backup.
func checkRestored(result backup.Result, target backup.Target) error {
	if target.Map != "" || len(result.Missing) == 0 {
		return nil
	}
	return fmt.Errorf("%w: all other maps were restored. Restore each missing map from another file with --map NAME",
		backup.ErrIncomplete)
}

// openForRestore opens the backup given by the operand. It verifies a stored backup first, so that a corrupt one puts no
// load on the cluster. A stream is verified only during the restore. contents is empty unless the keys were decoded.
func (r runner) openForRestore(
	ctx context.Context, progress *show.Progress,
) (src io.ReadCloser, contents backup.Contents, err error) {
	if r.args.namesStream() {
		src, _, err = r.openStream()
		return src, contents, err
	}

	file, err := archive.Find(ctx, r.args.operand, r.archiveOptions(progress))
	if err != nil {
		return nil, contents, err
	}

	switch {
	case file.Selected || !file.IsIntact(ctx):
		// Decoding is slower than the checksums, but locates the first invalid line. It also finds gaps, which are
		// acceptable only in a backup that the operator named.
		contents, err = checkFile(ctx, file)
	case r.args.change.Force:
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

// namesStream reports whether the operand is neither an archive nor a regular file, and so cannot be read twice.
func (a *arguments) namesStream() bool {
	if a.namesArchive() {
		return false
	}
	info, err := os.Stat(a.operand)
	return a.operand == "-" || err != nil || !info.Mode().IsRegular()
}

// openStream opens standard input or the pipe given by the operand, and returns its name for errors.
func (r runner) openStream() (_ io.ReadCloser, name string, _ error) {
	if r.args.operand == "-" {
		return io.NopCloser(r.Stdin), "standard input", nil
	}
	f, err := os.Open(r.args.operand)
	return f, r.args.operand, err
}

// checkFile verifies a stored backup. It never falls back to an earlier one, because only the operator can accept the
// loss of further writes.
func checkFile(ctx context.Context, file archive.File) (backup.Contents, error) {
	contents, err := file.Check(ctx)
	if file.Selected {
		contents.Location = file.Location
		err = cmp.Or(err, contents.CheckCurrent()) // An upload-only key cannot mark a stale backup as incomplete.
	}

	switch {
	case err == nil:
		return contents, nil
	case file.Previous == "" || errors.Is(err, archive.ErrUnreadable) || ctx.Err() != nil:
		return contents, fmt.Errorf("%s: %w", file.Location, err)
	}
	return contents, fmt.Errorf("%s: %w. The previous backup is %s", file.Location, err, file.Previous)
}

// readContents verifies the backup given by the operand.
func (r runner) readContents(ctx context.Context) (backup.Contents, error) {
	if !r.args.namesStream() {
		progress := show.NewProgress(r.Stderr)
		defer progress.End()

		file, err := archive.Find(ctx, r.args.operand, r.archiveOptions(progress))
		if err != nil {
			return backup.Contents{}, err
		}
		return checkFile(ctx, file)
	}

	src, name, err := r.openStream()
	if err != nil {
		return backup.Contents{}, err
	}
	defer src.Close()

	contents, err := backup.Check(&interruptibleReader{ctx: ctx, src: src})
	if err != nil {
		err = fmt.Errorf("%s: %w", name, err)
	}
	return contents, err
}

// verifyBackup reads the entire backup given by the operand, and prints a summary.
func (r runner) verifyBackup(ctx context.Context) error {
	contents, err := r.readContents(ctx)
	protocol.SortMaps(contents.Maps, func(m backup.Map) string { return m.Name })
	switch {
	case err != nil && !errors.Is(err, backup.ErrIncomplete):
		return err
	case r.args.json:
		return errors.Join(err, show.JSON(r.Stdout, contents))
	}
	return errors.Join(err, show.BackupContents(r.Stdout, contents))
}

// interruptibleReader is a reader whose Read returns when ctx is done, so that Ctrl-C aborts a restore from a stalled
// pipe.
//
// Reads of standard input cannot be canceled, so each read runs in a goroutine, which leaks until process exit if it is
// interrupted. The goroutine uses a private buffer because it must not write to the caller's after Read returns.
type interruptibleReader struct {
	ctx    context.Context
	src    io.Reader
	buffer []byte // reused across reads; nil while a goroutine owns it
}

func (i *interruptibleReader) Read(b []byte) (int, error) {
	buffer := slices.Grow(i.buffer[:0], len(b))[:len(b)]
	i.buffer = nil
	done := make(chan error, 1)
	go func() {
		n, err := i.src.Read(buffer)
		buffer = buffer[:n]
		done <- err
	}()
	select {
	case err := <-done:
		i.buffer = buffer
		return copy(b, buffer), err
	case <-i.ctx.Done():
		return 0, errors.New("interrupted")
	}
}
