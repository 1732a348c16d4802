package main

import (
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
	"understudy.example/pkg/understudy"
)

// checkBackup checks the flags of -backup and -restore.
func checkBackup(in *invocation) error {
	switch err := protocol.CheckName("map", in.mapName); {
	case in.operand == "" || in.operand != "-" && in.operand[0] == '-':
		return errors.New("the file is missing: name one, or - for standard input or output")
	case in.mapName != "" && err != nil:
		return err
	case in.from != "" && in.mapName == "":
		return errors.New("-from needs -map with the name that the map gets in the cluster")
	}
	return nil
}

// withCluster runs a backup or a restore, and prints its result to w.
func (a action) withCluster(w io.Writer, did string, fn func(backup.Cluster) (backup.Result, error)) error {
	o := a.library()
	o.Hold = a.in.timeout
	c, err := understudy.Open(o)
	if err != nil {
		return err
	}
	defer c.Close()
	progress := show.NewProgress(a.Stderr)
	result, err := fn(backup.Cluster{
		Primary: c.Service, Progress: progress.Show,
		Standby: rpc.ClientOptions{Dial: a.login.Dial, Authorization: a.login.Authorization},
		Order: func(ctx context.Context, method, path string, message, answer any) error {
			text, err := admin.Order[json.RawMessage](ctx, a.api, method, path, message)
			if err != nil {
				return err
			}
			return json.Unmarshal(text, answer)
		},
	})
	progress.End()
	protocol.SortMaps(result.Maps, func(m backup.Map) string { return m.Name })
	switch {
	case err != nil:
		return err
	case a.in.json:
		return show.JSON(w, result)
	}
	return show.Backup(w, did, result)
}

func (a action) backup(ctx context.Context) error {
	if a.in.operand == "-" {
		return a.withCluster(a.Stderr, "saved", func(c backup.Cluster) (backup.Result, error) { return c.Save(ctx, a.Stdout, a.in.mapName) })
	}
	return a.withCluster(a.Stdout, "saved", func(c backup.Cluster) (result backup.Result, err error) {
		err = writeWhole(a.in.operand, func(w io.Writer) error {
			result, err = c.Save(ctx, w, a.in.mapName)
			return err
		})
		return result, err
	})
}

// writeWhole replaces a file by a complete one that only its owner can read, or leaves it as it is. The
// temporary name is random: other users may be able to write to the directory.
func writeWhole(name string, fill func(io.Writer) error) error {
	if info, err := os.Lstat(name); err == nil && !info.Mode().IsRegular() {
		return fmt.Errorf("%s is not a regular file: name one, or use -backup - for standard output", name)
	}
	f, err := os.CreateTemp(filepath.Dir(name), filepath.Base(name)+".*.tmp")
	if err != nil {
		return fmt.Errorf("create the backup: %w", err)
	}
	if err = fill(f); err == nil {
		err = f.Sync()
	}
	if err = errors.Join(err, f.Close()); err == nil {
		err = os.Rename(f.Name(), name)
	}
	if err == nil {
		return disk.OS().SyncDir("sync the backup", filepath.Dir(name))
	}
	if disk.IsFull(err) {
		err = fmt.Errorf("%w: make room, or use another disk", err)
	}
	return errors.Join(fmt.Errorf("%w (%s was not changed)", err, name), os.Remove(f.Name()))
}

func (a action) restore(ctx context.Context) error {
	from := a.Stdin
	if a.in.operand != "-" {
		f, err := os.Open(a.in.operand)
		if err != nil {
			return err
		}
		defer f.Close()
		// A damaged file need not cost the cluster anything. A pipe can be read only once.
		if info, err := f.Stat(); err == nil && info.Mode().IsRegular() {
			if err := checkFile(ctx, f, info.Size()); err != nil {
				return fmt.Errorf("%s: %w (nothing was restored)", a.in.operand, err)
			}
		}
		from = f
	}
	return a.withCluster(a.Stdout, "restored", func(c backup.Cluster) (backup.Result, error) {
		return c.Restore(ctx, &interruptible{ctx: ctx, from: from}, backup.Target{Map: a.in.mapName, From: a.in.from, Replace: a.in.replace})
	})
}

// checkFile returns an error if a backup is cut off or changed. Only then does it decode the keys, to name
// the first line that is wrong.
func checkFile(ctx context.Context, f io.ReaderAt, size int64) error {
	whole := func() io.Reader { return &interruptible{ctx: ctx, from: io.NewSectionReader(f, 0, size)} }
	if backup.Intact(whole()) {
		return nil
	}
	return backup.Check(whole())
}

// interruptible reads until ctx ends. A read of standard input cannot be cancelled, so the last one
// ends with the process.
type interruptible struct {
	ctx  context.Context
	from io.Reader
	own  []byte // for the next read; an interrupted one keeps its buffer
}

func (r *interruptible) Read(b []byte) (int, error) {
	own, done := slices.Grow(r.own[:0], len(b))[:len(b)], make(chan error, 1)
	r.own = nil
	go func() {
		n, err := r.from.Read(own)
		own = own[:n]
		done <- err
	}()
	select {
	case err := <-done:
		r.own = own
		return copy(b, own), err
	case <-r.ctx.Done():
		return 0, errors.New("interrupted")
	}
}
