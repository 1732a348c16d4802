package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"

	"understudy.example/client/backup"
	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/transport/rpc"
)

// checkBackup validates the operand and flags common to all backup commands.
func checkBackup(args *arguments) error {
	if args.operand == "" {
		return errors.New("missing file: specify a path, or - for standard input or output")
	}
	if args.mapName != "" {
		if err := protocol.CheckName("map", args.mapName); err != nil {
			return err
		}
	}
	if args.sourceMap != "" && args.mapName == "" {
		return errors.New("--from requires --map with the name to restore the map as")
	}
	return nil
}

// runBackupOrRestore connects package backup to the cluster, calls fn, and prints the result to w. verb is "saved" or
// "restored". An incomplete backup has both a result and an error.
func (r runner) runBackupOrRestore(w io.Writer, verb string, fn func(backup.Cluster) (backup.Result, error)) error {
	c, err := r.openLibrary()
	if err != nil {
		return err
	}
	defer c.Close()
	progress := show.NewProgress(r.Stderr)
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
	case err != nil && !errors.Is(err, backup.ErrIncomplete):
		return err
	case r.args.json:
		return errors.Join(err, show.JSON(w, result))
	}
	return errors.Join(err, show.Backup(w, verb, result))
}

// backup writes a backup to the file given by the operand, or to standard output.
func (r runner) backup(ctx context.Context) error {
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
	return r.runBackupOrRestore(summary, "saved", func(c backup.Cluster) (backup.Result, error) {
		result, err := r.save(ctx, c)
		if err != nil {
			return result, err
		}
		// The backup is valid regardless. If recording fails repeatedly, the cluster status reports a problem.
		if err := c.Record(ctx, result); err != nil {
			r.notify("backup complete, but failed to record it in the cluster status: " + err.Error())
		}
		return result, nil
	})
}

// save writes the backup. If the destination is a file, it is durable when save returns.
func (r runner) save(ctx context.Context, c backup.Cluster) (result backup.Result, err error) {
	if r.args.operand == "-" {
		return c.Save(ctx, r.Stdout, r.args.mapName)
	}
	err = writeAtomically(r.args.operand, func(w io.Writer) error {
		result, err = c.Save(ctx, w, r.args.mapName)
		return err
	})
	return result, err
}

// writeAtomically replaces the named file with the output of write, leaving it untouched if write fails. The new file is
// readable only by its owner. The temporary name is random because the directory may be writable by other users.
//
// An incomplete backup is retained but never replaces an existing one; it gets the suffix ".incomplete" instead.
func writeAtomically(name string, write func(io.Writer) error) error {
	existing, err := os.Lstat(name)
	exists := err == nil
	if exists && !existing.Mode().IsRegular() {
		return fmt.Errorf("%s is not a regular file: specify one, or use - for standard output", name)
	}
	f, err := os.CreateTemp(filepath.Dir(name), filepath.Base(name)+".*.tmp")
	if err != nil {
		return fmt.Errorf("create the backup: %w", err)
	}
	err = write(f)
	var incompleteErr error
	if errors.Is(err, backup.ErrIncomplete) {
		if exists && existing.Size() > 0 {
			name += ".incomplete"
		}
		incompleteErr = fmt.Errorf("%w (partial backup written to %s)", err, name)
		err = nil
	}
	if err == nil {
		err = f.Sync()
	}
	err = errors.Join(err, f.Close())
	if err == nil {
		err = os.Rename(f.Name(), name)
	}
	if err == nil {
		return errors.Join(incompleteErr, disk.OS().SyncDir("sync the backup", filepath.Dir(name)))
	}
	if disk.IsFull(err) {
		err = fmt.Errorf("%w: free disk space or use another disk", err)
	}
	return errors.Join(fmt.Errorf("%w (%s was not changed)", err, name), os.Remove(f.Name()))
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
	return checkBackup(args)
}

// restore restores the backup in the file given by the operand, or on standard input.
func (r runner) restore(ctx context.Context) error {
	src := r.Stdin
	var contents backup.Contents
	if r.args.operand != "-" {
		f, err := os.Open(r.args.operand)
		if err != nil {
			return err
		}
		defer f.Close()
		// Verify the file first so that a corrupt one puts no load on the cluster. A pipe cannot be read twice and is
		// verified only during the restore.
		if info, err := f.Stat(); err == nil && info.Mode().IsRegular() {
			if err := verifyBackupFile(ctx, f, info.Size()); err != nil {
				return fmt.Errorf("%s: %w (nothing was restored)", r.args.operand, err)
			}
			if r.args.change.Force {
				// A lost map that is missing from the file must not be failed over. The restore itself reports any
				// error.
				contents, _ = backup.Check(&interruptibleReader{ctx: ctx, src: io.NewSectionReader(f, 0, info.Size())})
			}
		}
		src = f
	}
	return r.runBackupOrRestore(r.Stdout, "restored", func(c backup.Cluster) (backup.Result, error) {
		target := backup.Target{Map: r.args.mapName, From: r.args.sourceMap, Replace: r.args.replace}
		if change := r.args.change; change.Force {
			target.Force = &backup.Force{
				Reason: change.Reason, ConfirmStopped: change.ConfirmStopped, Discard: change.Discard, Missing: contents.Missing,
			}
		}
		result, err := c.Restore(ctx, &interruptibleReader{ctx: ctx, src: src}, target)
		return result, cmp.Or(err, checkRestored(result, target))
	})
}

// checkRestored returns an error if a cluster restore skipped maps that are missing from the backup.
func checkRestored(result backup.Result, target backup.Target) error {
	if target.Map != "" || len(result.Missing) == 0 {
		return nil
	}
	return fmt.Errorf("%w: all other maps were restored. Restore each missing map from another file with --map NAME",
		backup.ErrIncomplete)
}

// verifyBackupFile returns an error if the backup is truncated or modified. It verifies the checksums first, which is
// fast, and decodes the keys only on failure, to locate the first invalid line.
func verifyBackupFile(ctx context.Context, f io.ReaderAt, size int64) error {
	newReader := func() io.Reader { return &interruptibleReader{ctx: ctx, src: io.NewSectionReader(f, 0, size)} }
	if backup.IsIntact(newReader()) {
		return nil
	}
	_, err := backup.Check(newReader())
	return err
}

// verifyBackup reads the entire backup from the operand's file or standard input, and prints a summary.
func (r runner) verifyBackup(ctx context.Context) error {
	src, name := r.Stdin, "standard input"
	if r.args.operand != "-" {
		f, err := os.Open(r.args.operand)
		if err != nil {
			return err
		}
		defer f.Close()
		src, name = f, r.args.operand
	}
	contents, err := backup.Check(&interruptibleReader{ctx: ctx, src: src})
	if err != nil {
		err = fmt.Errorf("%s: %w", name, err)
	}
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
