package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/archive"
	"understudy.example/client/internal/safepath"
	"understudy.example/client/internal/show"
	"understudy.example/client/operations/backup"
	"understudy.example/pkg/protocol"
)

// backupTimeout is the default of --timeout for backups and restores. They send thousands of requests, and fail if a
// single one times out.
const backupTimeout = time.Minute

// checkBackup validates the operand of a backup command and, unless it is empty, the value of --map.
func checkBackup(location, mapName string) error {
	if location == "" {
		return errors.New("missing file: specify a path, s3://BUCKET/PREFIX, or - for standard input or output")
	}
	if mapName != "" {
		if err := protocol.CheckName("map", mapName); err != nil {
			return err
		}
	}
	return archive.CheckLocation(location)
}

// isArchive reports whether location is a directory or a URL.
func isArchive(location string) bool { return location != "-" && archive.IsArchive(location) }

// isStream reports whether location is neither an archive nor a regular file, and so cannot be read twice.
func isStream(location string) bool {
	if isArchive(location) {
		return false
	}
	info, err := os.Stat(location)
	return location == "-" || err != nil || !info.Mode().IsRegular()
}

// openStream returns the plain text of standard input or the pipe at location, and its name for errors.
func openStream(
	ctx context.Context, s framework.Session, location string, keys archive.Keys,
) (_ io.ReadCloser, name string, err error) {
	src, name := io.NopCloser(s.Stdin), "standard input"
	if location != "-" {
		if src, err = safepath.Open(location); err != nil {
			return nil, "", err
		}
		name = location
	}

	plain, err := keys.Decode(framework.Interruptible(ctx, src))
	if err != nil {
		return nil, "", errors.Join(fmt.Errorf("%s: %w", name, err), src.Close())
	}
	return struct {
		io.Reader
		io.Closer
	}{plain, src}, name, nil
}

// archiveOptions returns the options for stored backups. The caller must end progress.
func archiveOptions(s framework.Session, progress *show.Progress, keys archive.Keys) archive.Options {
	return archive.Options{
		Keys:     keys,
		Timeout:  s.Timeout,
		Progress: progress.ShowVerified,
		Notify: func(notice string) {
			progress.End()
			s.Notify(notice)
		},
	}
}

// checkFile verifies a stored backup. It never falls back to an earlier one, because only the operator can accept the
// loss of further writes.
func checkFile(ctx context.Context, file archive.File) (backup.Contents, error) {
	contents, err := file.Check(ctx)
	if file.Selected {
		contents.Location = file.Location
	}

	switch {
	case err == nil:
		return contents, nil
	case file.Previous == "" || errors.Is(err, archive.ErrUnreadable) || ctx.Err() != nil:
		return contents, fmt.Errorf("%s: %w", file.Location, err)
	}
	return contents, fmt.Errorf("%s: %w. The previous backup is %s", file.Location, err, file.Previous)
}

// runBackupOrRestore connects package backup to the cluster, calls fn, and prints the result to w. verb is "saved" or
// "restored". A backup that is incomplete, or whose pruning failed, has both a result and an error.
func runBackupOrRestore(
	s framework.Session, w io.Writer, verb string, progress *show.Progress, fn func(backup.Cluster) (backup.Result, error),
) error {
	cluster, closeCluster, err := s.OpenForBackup(progress)
	if err != nil {
		return err
	}
	defer closeCluster()

	result, err := fn(cluster)
	progress.End()

	protocol.SortMaps(result.Maps, func(m backup.Map) string { return m.Name })
	switch {
	case err != nil && !errors.Is(err, backup.ErrIncomplete) && !errors.Is(err, archive.ErrNotPruned):
		return err
	case s.JSON:
		return errors.Join(err, show.JSON(w, result))
	}
	return errors.Join(err, show.Backup(w, verb, result))
}
