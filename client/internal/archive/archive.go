// Package archive names, finds and prunes the backups in a directory or under an S3 prefix. It also compresses and
// encrypts backups, wherever they are stored.
//
// An archive has no index that could disagree with its files. A name contains the time and the cluster's ID, and
// everything else is read from the backups themselves. retention.go decides what to delete, without any I/O.
//
// The package may import pkg and the CLI's other packages, except cli.
package archive

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"slices"
	"time"

	"understudy.example/client/operations/backup"
)

// storage is a flat set of files: a directory or an S3 prefix. It need not be safe for concurrent use.
type storage interface {
	// list calls fn for each file whose name starts with namePrefix, and possibly for others.
	list(ctx context.Context, fn func(name string, size int64)) error
	// open returns a file's contents and size, which is -1 if unknown. The error matches [fs.ErrNotExist] if there is
	// no such file.
	open(ctx context.Context, name string) (io.ReadCloser, int64, error)
	// create durably stores the output of write. The file never becomes visible with only part of the output.
	create(ctx context.Context, name string, write func(io.Writer) error) error
	rename(ctx context.Context, from, to string) error
	remove(ctx context.Context, name string) error
	// isVersioned reports whether removed files still occupy space. It is known only after a call to create.
	isVersioned() bool
	// location returns the path or URL of a file.
	location(name string) string
}

// Options configures access to backups. Only Keys and Encryption are optional. The object store and its credentials come
// from the process's AWS_* variables.
type Options struct {
	Keys Keys
	// Encryption selects server-side encryption, which is independent of Keys.
	Encryption Encryption
	// Timeout limits how long a connection to the object store may make no progress.
	Timeout time.Duration
	// Notify receives messages for the operator.
	Notify func(string)
	// Progress receives the number of bytes that have been verified in a backup.
	Progress func(done, total int64)
}

// Archive is a directory or an S3 prefix that holds backups. It is not safe for concurrent use.
type Archive struct {
	storage storage
	opts    Options
}

// IsArchive reports whether location is a directory or a URL.
func IsArchive(location string) bool {
	info, err := os.Stat(location)
	return isURL(location) || (err == nil && info.IsDir())
}

// Open returns the archive at location, which is an existing directory or s3://BUCKET/PREFIX.
func Open(ctx context.Context, location string, opts Options) (*Archive, error) {
	if !IsArchive(location) {
		return nil, fmt.Errorf("%s is not a directory: specify an existing one, or s3://BUCKET/PREFIX", location)
	}
	if !isURL(location) {
		return &Archive{storage: directory(location), opts: opts}, nil
	}

	b, err := openBucket(ctx, location, opts)
	if err != nil {
		return nil, err
	}
	return &Archive{storage: b, opts: opts}, nil
}

// SaveRequest describes a backup to add to an archive.
type SaveRequest struct {
	Cluster string    // the cluster's ID
	Time    time.Time // the current time
	Keep    int       // the number of complete backups to retain; 0 only stores this one
	// Write produces the backup. If it returns [backup.ErrIncomplete], its output is stored as an incomplete backup.
	Write func(io.Writer) error
}

// ErrNotPruned indicates that a complete backup was saved and verified, but that old backups may remain.
var ErrNotPruned = errors.New("the backup was saved, but pruning failed")

// Save adds a backup and prunes the same cluster's earlier ones. It returns the new backup's path or URL if one was
// stored, even with an error. It deletes complete backups only after it has read back and verified the new one.
func (a *Archive) Save(ctx context.Context, req SaveRequest) (location string, err error) {
	name := formatName(req.Cluster, req.Time) + compressedSuffix
	if a.opts.Keys.isSet() {
		name += encryptedSuffix
	}
	added, ok := parseName(name)
	if !ok {
		return "", fmt.Errorf("name the backup: invalid cluster ID %q", req.Cluster)
	}

	if a.opts.Keys.isMissing() {
		if err := a.checkPlain(ctx, added); err != nil {
			return "", err
		}
	}

	// A killed run leaves a temporary file, whose space this run may need.
	if req.Keep > 0 {
		history, err := a.history(ctx, added)
		if errors.Is(err, fs.ErrPermission) {
			return "", fmt.Errorf("%w; with an upload-only key, pass --keep 0", err)
		}
		if err != nil {
			return "", err
		}
		if err := a.remove(ctx, history[temporary]); err != nil {
			return "", err
		}
	}

	var incompleteErr error
	err = a.storage.create(ctx, added.name, func(w io.Writer) error {
		err := a.opts.Keys.Encode(w, added.name, req.Write)
		if errors.Is(err, backup.ErrIncomplete) {
			incompleteErr = err
			return nil
		}
		return err
	})
	if err != nil {
		return "", err
	}

	if incompleteErr != nil {
		location, err = a.markIncomplete(ctx, added, req.Keep > 0)
		return location, errors.Join(incompleteErr, err)
	}
	if req.Keep > 0 {
		err = a.prune(ctx, added, req.Keep)
	}
	return a.storage.location(added.name), err
}

// markIncomplete renames a new backup that has gaps, optionally prunes other such backups, and returns its location.
//
// An upload must be named before its gaps are known. If the process dies before the rename, the file fails
// verification, so it still does not count as a complete backup.
func (a *Archive) markIncomplete(ctx context.Context, added entry, prune bool) (string, error) {
	name := added.name + incompleteSuffix
	if err := a.storage.rename(ctx, added.name, name); err != nil {
		location := a.storage.location(added.name)
		return location, fmt.Errorf("%s is not marked as incomplete: %w", location, err)
	}

	location := a.storage.location(name)
	if !prune {
		return location, nil
	}
	history, err := a.history(ctx, added)
	if err != nil {
		return location, err
	}

	// Anyone with access to the storage can add plain files, so those must not displace encrypted ones. Besides, only
	// the sizes of files with the same encoding can be compared.
	peers := slices.DeleteFunc(history[incomplete], func(e entry) bool { return e.suffix != added.suffix })
	return location, a.remove(ctx, surplusIncomplete(a.decryptable(ctx, peers)))
}

// decryptable returns the entries that are plain, or whose beginning shows that the keys fit.
func (a *Archive) decryptable(ctx context.Context, entries []entry) []entry {
	return slices.DeleteFunc(entries, func(e entry) bool {
		if !e.isEncrypted() {
			return false
		}

		r, err := a.listedFile(e).Open(ctx)
		if err != nil {
			a.opts.Notify(fmt.Sprintf("keeping %s: %v", e.name, err))
			return true
		}
		_ = r.Close() // It was only read.
		return false
	})
}

// prune verifies the backup that was just added and applies the retention rules.
func (a *Archive) prune(ctx context.Context, added entry, keep int) error {
	history, pruneErr := a.history(ctx, added)
	if i := slices.IndexFunc(history[complete], func(e entry) bool { return e.name == added.name }); i >= 0 {
		added = history[complete][i]
		history[complete] = slices.Delete(history[complete], i, i+1)
	}

	if err := a.verify(ctx, &added); err != nil {
		err = fmt.Errorf("verify the new backup %s: %w", a.storage.location(added.name), err)
		if errors.Is(err, ErrUnreadable) || len(history[complete]) < max(keep, minInvalid) {
			return err
		}
		// The verifier itself may be at fault, so the earlier backups stay. Hourly retries must not fill the disk either.
		return errors.Join(err, a.remove(ctx, []entry{added}))
	}

	if pruneErr == nil {
		pruneErr = a.pruneBefore(ctx, added, history, keep)
	}
	if pruneErr != nil {
		return fmt.Errorf("%w: %w", ErrNotPruned, pruneErr)
	}
	return nil
}

// pruneBefore verifies the backups that precede added, which is valid, and deletes those that the rules do not retain.
func (a *Archive) pruneBefore(ctx context.Context, added entry, history map[kind][]entry, keep int) error {
	var valid, invalid []entry
	for _, e := range history[complete] {
		switch err := a.verify(ctx, &e); {
		case err == nil:
			valid = append(valid, e)
		case errors.Is(err, fs.ErrNotExist): // pruned by a concurrent run
		case errors.Is(err, fs.ErrPermission), errors.Is(err, errUndecryptable): // Permanent, so do not block pruning.
			a.opts.Notify(fmt.Sprintf("keeping %s: %v", e.name, err))
		case errors.Is(err, ErrUnreadable):
			return err // the backup may be valid, and the only evidence of a data loss
		default:
			a.opts.Notify(fmt.Sprintf("%s fails verification: %v", e.name, err))
			invalid = append(invalid, e)
		}
	}

	var surplus []entry
	var notes []string
	if added.isEncrypted() {
		surplus, notes = surplusWithKey(append(valid, added), keep)
	} else {
		unread, _ := splitEncrypted(history[complete])
		surplus, notes = surplusWithoutKey(append(valid, added), unread, keep)
	}
	for _, note := range notes {
		a.opts.Notify(note)
	}
	for _, e := range history[future] {
		a.opts.Notify(fmt.Sprintf("keeping %s: it is dated in the future", e.name))
	}
	expired := a.decryptable(ctx, expiredIncomplete(history[incomplete], added.time))
	encrypted, plain := splitEncrypted(invalid)
	return a.remove(ctx, slices.Concat(surplus, surplusInvalid(encrypted, keep), surplusInvalid(plain, keep), expired))
}

// verify reads an entire backup and sets e.keys.
func (a *Archive) verify(ctx context.Context, e *entry) error {
	contents, err := a.listedFile(*e).Check(ctx)
	if err != nil {
		return err
	}

	e.keys = map[string]int{}
	for _, m := range contents.Maps {
		e.keys[m.Name] = m.Keys - m.Leased - m.Expiring
	}
	return nil
}

// Backup describes a backup in an archive, as far as a listing tells.
type Backup struct {
	Location string    `json:"location"` // path or URL
	Cluster  string    `json:"cluster"`
	Time     time.Time `json:"time"`
	Bytes    int64     `json:"bytes"`
	Complete bool      `json:"complete"`
}

// List returns the backups, oldest first. It does not read them.
func (a *Archive) List(ctx context.Context) ([]Backup, error) {
	entries, err := a.list(ctx)
	if err != nil {
		return nil, err
	}

	backups := []Backup{}
	for _, e := range entries {
		if e.kind != temporary {
			backups = append(backups, Backup{
				Location: a.storage.location(e.name), Cluster: e.cluster, Time: e.time, Bytes: e.size, Complete: e.kind == complete,
			})
		}
	}
	return backups, nil
}

// list returns the files that Save has named, oldest first.
func (a *Archive) list(ctx context.Context) ([]entry, error) {
	var entries []entry
	err := a.storage.list(ctx, func(name string, size int64) {
		if e, ok := parseName(name); ok {
			e.size = size
			entries = append(entries, e)
		}
	})
	slices.SortFunc(entries, func(a, b entry) int { return a.time.Compare(b.time) })
	return entries, err
}

// history returns the files of last's cluster, oldest first. Those after its time must not displace the backups that are
// really the latest. They are omitted if they may come from a concurrent run, and otherwise have the kind [future].
func (a *Archive) history(ctx context.Context, last entry) (map[kind][]entry, error) {
	entries, err := a.list(ctx)
	if err != nil {
		return nil, err
	}

	byKind := map[kind][]entry{}
	for _, e := range entries {
		switch {
		case e.cluster != last.cluster:
		case !e.time.After(last.time):
			byKind[e.kind] = append(byKind[e.kind], e)
		case e.isFuture(last.time):
			byKind[future] = append(byKind[future], e)
		}
	}
	return byKind, nil
}

// remove deletes the entries. It continues past a file that is protected, which would otherwise block pruning permanently.
func (a *Archive) remove(ctx context.Context, entries []entry) error {
	var firstErr error
	for _, e := range entries {
		switch err := a.storage.remove(ctx, e.name); {
		case err == nil || errors.Is(err, fs.ErrNotExist):
			a.notifyRemoved(e)
		case errors.Is(err, fs.ErrPermission):
			firstErr = cmp.Or(firstErr, err)
		default:
			return err
		}
	}
	return firstErr
}

// notifyRemoved reports a removal. Versions exist to survive deletions, so only the bucket's owner may remove them.
func (a *Archive) notifyRemoved(e entry) {
	if !a.storage.isVersioned() {
		a.opts.Notify("deleted " + e.name)
		return
	}
	a.opts.Notify(fmt.Sprintf("marked %s as deleted: the bucket has versioning, so the backup is stored until "+
		"a lifecycle rule expires noncurrent versions (NoncurrentVersionExpiration)", e.name))
}
