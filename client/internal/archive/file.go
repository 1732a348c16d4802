package archive

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"understudy.example/client/operations/backup"
)

// File is a stored backup, which can be read repeatedly.
type File struct {
	// Location is its path or URL.
	Location string
	// Selected is set if [Find] chose it from an archive. Previous is then the location of the complete backup before
	// it, if any.
	Selected bool
	Previous string

	archive *Archive
	name    string
	size    int64 // according to a listing, or 0 if unknown
}

func (a *Archive) file(name string) File {
	return File{Location: a.storage.location(name), archive: a, name: name}
}

func (a *Archive) listedFile(e entry) File {
	f := a.file(e.name)
	f.size = e.size
	return f
}

// Find returns the regular file or the object at location. For a directory or an S3 prefix, it returns the latest
// complete backup there, and fails if that is dated in the future or there are backups of several clusters. With keys, it
// considers only encrypted backups. It does not verify the backup.
func Find(ctx context.Context, location string, opts Options) (File, error) {
	if !IsArchive(location) {
		dir, name := filepath.Split(location)
		parent := &Archive{storage: directory(dir), opts: opts}
		return parent.file(name), nil
	}

	a, err := Open(ctx, location, opts)
	if err != nil {
		return File{}, err
	}

	// Only the object store can tell whether a URL names an object or a prefix.
	if b, ok := a.storage.(*bucket); ok && b.prefix != "" && !strings.HasSuffix(location, "/") {
		root := &Archive{storage: b.root(), opts: opts}
		object := root.file(strings.TrimSuffix(b.prefix, "/"))
		r, _, err := root.storage.open(ctx, object.name)
		if err == nil {
			return object, r.Close()
		}
		// A key that is restricted to "prefix/*" is denied access to "prefix".
		deniedPrefix := errors.Is(err, fs.ErrPermission) && !strings.Contains(object.name, extension)
		if !errors.Is(err, fs.ErrNotExist) && !deniedPrefix {
			return File{}, err
		}
	}
	return a.latest(ctx, location)
}

// latest returns the latest complete backup. location identifies the archive in errors.
func (a *Archive) latest(ctx context.Context, location string) (File, error) {
	entries, err := a.list(ctx)
	if err != nil {
		return File{}, err
	}

	if a.opts.Keys.isSet() {
		if entries, err = a.skipPlain(entries, location); err != nil {
			return File{}, err
		}
	}

	// A cluster that has only incomplete backups is a candidate too, or another cluster's would be chosen in its place.
	var completed []entry
	candidates := map[string]entry{}
	for _, e := range entries {
		other, seen := candidates[e.cluster]
		if e.kind == complete || (e.kind == incomplete && (!seen || other.kind == incomplete)) {
			candidates[e.cluster] = e
		}
		if e.kind == complete {
			completed = append(completed, e)
		}
	}

	if len(candidates) > 1 {
		var locations []string
		for _, e := range candidates {
			locations = append(locations, a.storage.location(e.name))
		}
		slices.Sort(locations)
		return File{}, fmt.Errorf("%s contains backups of %d clusters: specify one backup. The latest of each are:\n  %s",
			location, len(candidates), strings.Join(locations, "\n  "))
	}
	if len(completed) == 0 {
		return File{}, fmt.Errorf("found no complete backup at %s: check the location, or specify a backup's full name",
			location)
	}

	if err := a.checkNotFuture(completed, time.Now()); err != nil {
		return File{}, err
	}

	last := len(completed) - 1
	latest := a.listedFile(completed[last])
	latest.Selected = true
	if last > 0 {
		latest.Previous = a.storage.location(completed[last-1].name)
	}
	a.opts.Notify("using the latest complete backup, " + a.storage.location(latest.name))
	return latest, nil
}

// skipPlain returns the encrypted entries, and names the complete plain backups that are newer than any complete one of
// those. Anyone with access to the storage could have added them.
func (a *Archive) skipPlain(entries []entry, location string) ([]entry, error) {
	var newer []string
	hasEncrypted := false
	for _, e := range entries {
		switch {
		case e.kind != complete:
		case e.isEncrypted():
			newer, hasEncrypted = nil, true
		default:
			newer = append(newer, a.storage.location(e.name))
		}
	}

	if !hasEncrypted && len(newer) > 0 {
		return nil, fmt.Errorf("found no encrypted backup at %s: if you trust the latest unencrypted one, specify %s",
			location, newer[len(newer)-1])
	}
	for _, skipped := range newer {
		a.opts.Notify("skipping " + skipped + ", which is newer but not encrypted: if you trust it, specify it")
	}
	encrypted, _ := splitEncrypted(entries)
	return encrypted, nil
}

// checkNotFuture returns an error if the last of the backups is dated in the future. Only the operator can tell whether
// this machine's clock is wrong, or the one that named the backup.
func (a *Archive) checkNotFuture(backups []entry, now time.Time) error {
	last := len(backups) - 1
	if !backups[last].isFuture(now) {
		return nil
	}

	choices := a.storage.location(backups[last].name)
	if last > 0 {
		// Prefer the latest with a plausible date.
		other := last - 1
		if firstFuture := slices.IndexFunc(backups, func(e entry) bool { return e.isFuture(now) }); firstFuture > 0 {
			other = firstFuture - 1
		}
		choices += "\n  " + a.storage.location(backups[other].name)
	}
	return fmt.Errorf("the latest backup is dated in the future, so its clock or this machine's (%s) is wrong: "+
		"specify the backup to use:\n  %s", now.UTC().Format(time.RFC3339), choices)
}

// Open returns the file's plain text. The caller must close the reader.
func (f File) Open(ctx context.Context) (io.ReadCloser, error) {
	r, _, err := f.archive.storage.open(ctx, f.name)
	if err != nil {
		return nil, err
	}

	plain, err := f.decode(r)
	if err != nil {
		return nil, errors.Join(err, r.Close())
	}
	return struct {
		io.Reader
		io.Closer
	}{plain, r}, nil
}

// decode rejects a plain file whose name claims that it is encrypted, or that name could pass off a forged backup.
func (f File) decode(stored io.Reader) (io.ReadCloser, error) {
	mustBeEncrypted := strings.HasSuffix(strings.TrimSuffix(f.name, incompleteSuffix), encryptedSuffix)
	return f.archive.opts.Keys.decode(stored, mustBeEncrypted)
}

// read passes the plain text of stored to fn. stored is no longer in use when it returns.
func (f File) read(stored io.Reader, fn func(plain io.Reader) error) error {
	plain, err := f.decode(stored)
	if err != nil {
		return err
	}
	defer plain.Close()
	return fn(plain)
}

// ErrUnreadable marks any failure to read a backup, which implies nothing about its contents.
var ErrUnreadable = errors.New("the backup could not be read")

// unreadableError adds [ErrUnreadable] to an error without changing its message.
type unreadableError struct{ error }

// Unwrap returns both errors.
func (u unreadableError) Unwrap() []error { return []error{u.error, ErrUnreadable} }

// Check applies [backup.Check] to the file. Unless an error matches [ErrUnreadable], the contents or the
// keys are at fault.
func (f File) Check(ctx context.Context) (backup.Contents, error) {
	r, err := f.openWithProgress(ctx)
	if err != nil {
		return backup.Contents{}, unreadableError{err}
	}
	defer r.Close()

	var contents backup.Contents
	err = f.read(r, func(plain io.Reader) (err error) {
		contents, err = backup.Check(plain)
		return err
	})
	if err == nil {
		return contents, nil
	}

	// Without Content-Length, only counting shows that the response was a gateway's page, or was cut short.
	if r.err == nil && r.total < 0 && f.size > 0 {
		if _, err := io.Copy(io.Discard, r); err == nil && r.done != f.size {
			r.err = fmt.Errorf("received %d bytes, but %d are listed", r.done, f.size)
		}
	}
	if r.err != nil { // The decoder may have reported only the consequence.
		return backup.Contents{}, unreadableError{fmt.Errorf("read the backup: %w", r.err)}
	}
	return contents, err
}

// IsIntact reports whether the file can be read and satisfies [backup.IsIntact].
func (f File) IsIntact(ctx context.Context) bool {
	r, err := f.openWithProgress(ctx)
	if err != nil {
		return false
	}
	defer r.Close()

	isIntact := false
	err = f.read(r, func(plain io.Reader) error {
		isIntact = backup.IsIntact(plain)
		return nil
	})
	return err == nil && isIntact
}

func (f File) openWithProgress(ctx context.Context) (*progressReader, error) {
	r, size, err := f.archive.storage.open(ctx, f.name)
	if err != nil {
		return nil, err
	}

	// A gateway may respond with a page of its own, and status 200.
	if f.size > 0 && size >= 0 && size != f.size {
		_ = r.Close() // It is unwanted either way.
		return nil, fmt.Errorf("read %s: received a file of %d bytes, but %d are listed", f.Location, size, f.size)
	}
	return &progressReader{ReadCloser: r, ctx: ctx, total: size, report: f.archive.opts.Progress}, nil
}

// progressReader reports how much has been read, and fails once ctx is done.
type progressReader struct {
	io.ReadCloser
	ctx         context.Context
	done, total int64
	report      func(done, total int64)
	err         error // the latest failure, other than the end of the file
}

func (p *progressReader) Read(b []byte) (int, error) {
	if p.ctx.Err() != nil {
		p.err = context.Cause(p.ctx)
		return 0, p.err
	}

	n, err := p.ReadCloser.Read(b)
	if err != nil && !errors.Is(err, io.EOF) {
		p.err = err
	}
	p.done += int64(n)
	p.report(p.done, p.total)
	return n, err
}
