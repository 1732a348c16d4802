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

	"understudy.example/client/backup"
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
}

func (a *Archive) file(name string) File {
	return File{Location: a.storage.location(name), archive: a, name: name}
}

// Find returns the regular file or the object at location. For a directory or an S3 prefix, it returns the latest
// complete backup there, and fails if there are backups of several clusters. It does not verify the backup.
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
		r, err := object.Open(ctx)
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

	// A cluster that has only incomplete backups is a candidate too, or another cluster's would be chosen in its place.
	var latest File
	candidates := map[string]entry{}
	for _, e := range entries {
		other, seen := candidates[e.cluster]
		if e.kind == complete || (e.kind == incomplete && (!seen || other.kind == incomplete)) {
			candidates[e.cluster] = e
		}
		if e.kind == complete {
			previous := latest.Location
			latest = a.file(e.name)
			latest.Selected = true
			latest.Previous = previous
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
	if !latest.Selected {
		return File{}, fmt.Errorf("found no complete backup at %s: check the location, or specify a backup's full name",
			location)
	}

	a.opts.Notify("using the latest complete backup, " + latest.name)
	return latest, nil
}

// Open returns the file's contents. The caller must close the reader.
func (f File) Open(ctx context.Context) (io.ReadCloser, error) {
	r, _, err := f.archive.storage.open(ctx, f.name)
	return r, err
}

// Check applies [backup.Check] to the file.
func (f File) Check(ctx context.Context) (backup.Contents, error) {
	r, err := f.openWithProgress(ctx)
	if err != nil {
		return backup.Contents{}, err
	}
	defer r.Close()
	return backup.Check(r)
}

// IsIntact reports whether the file can be read and satisfies [backup.IsIntact].
func (f File) IsIntact(ctx context.Context) bool {
	r, err := f.openWithProgress(ctx)
	if err != nil {
		return false
	}
	defer r.Close()
	return backup.IsIntact(r)
}

func (f File) openWithProgress(ctx context.Context) (io.ReadCloser, error) {
	r, size, err := f.archive.storage.open(ctx, f.name)
	if err != nil {
		return nil, err
	}
	return &progressReader{ReadCloser: r, ctx: ctx, total: size, report: f.archive.opts.Progress}, nil
}

// progressReader reports how much has been read, and fails once ctx is done.
type progressReader struct {
	io.ReadCloser
	ctx         context.Context
	done, total int64
	report      func(done, total int64)
}

func (p *progressReader) Read(b []byte) (int, error) {
	if p.ctx.Err() != nil {
		return 0, context.Cause(p.ctx)
	}

	n, err := p.ReadCloser.Read(b)
	p.done += int64(n)
	p.report(p.done, p.total)
	return n, err
}
