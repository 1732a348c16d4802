package setup

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"
	"strings"

	"understudy.example/client/internal/safepath"
	"understudy.example/client/operations/host"
	"understudy.example/pkg/sys/disk"
)

// changes adds what concerns the daemons' settings and data to [host.Changes].
type changes struct{ host.Changes }

// set updates variables in a daemon's settings and reports whether any changed.
func (c *changes) set(s settings, values ...setting) (changed bool, err error) {
	c.ForgetOnUndo(unitName(s.kind), settingsFile(s.kind))

	var summary []string
	for _, v := range values {
		if s.get(v.key) != v.value {
			s = s.with(v)
			summary = append(summary, v.key+"="+v.value)
		}
	}
	if len(summary) == 0 {
		return false, nil
	}
	// The file must not be world-readable, because a webhook URL may be a secret.
	if err := c.WriteFile(settingsFile(s.kind), string(s.text), 0o640); err != nil {
		return false, err
	}
	fmt.Fprintf(c.Out, "set in %s: %s\n", settingsFile(s.kind), strings.Join(summary, " "))
	return true, nil
}

// writeOnUndo makes undo write s after it has reverted all later changes to the same file.
func (c *changes) writeOnUndo(s settings) {
	c.OnUndo(func() error { return host.ReplaceFile(c.Path(settingsFile(s.kind)), []byte(s.text), 0o640) })
}

// removeDataOnUndo makes undo empty a daemon's data directory, provided it is currently empty. The directory itself is
// kept, because it may be a mount point.
func (c *changes) removeDataOnUndo(kind string) {
	before, err := os.ReadDir(c.Path(dataDir(kind)))
	if (err != nil && !errors.Is(err, fs.ErrNotExist)) || slices.ContainsFunc(before, isData) {
		return
	}
	c.OnUndo(func() error { return c.removeData(kind) })
}

// discardOnUndo makes undo stop and disable a daemon and empty its data directory, regardless of their prior state.
func (c *changes) discardOnUndo(kind string) {
	c.StopOnUndo(unitName(kind))
	c.OnUndo(func() error { return c.removeData(kind) })
}

func (c *changes) removeData(kind string) error { return c.forEachData(kind, (*os.Root).RemoveAll) }

// forEachData calls fn for the data in a daemon's directory, which may be missing. The daemon's account can plant links
// there, so fn must work through dir.
func (c *changes) forEachData(kind string, fn func(dir *os.Root, name string) error) error {
	dir, err := safepath.OpenDir(c.Path(dataDir(kind)))
	if err != nil {
		return disk.IgnoreMissing(err)
	}
	defer dir.Close()

	entries, err := fs.ReadDir(dir.FS(), ".")
	for _, e := range entries {
		if isData(e) {
			err = errors.Join(err, fn(dir, e.Name()))
		}
	}
	return err
}

func isData(e fs.DirEntry) bool {
	return e.Name() != "lost+found" && !strings.HasPrefix(e.Name(), archivePrefix)
}

// startMonitor starts the monitor and the daily backup timer, which runs on every monitor's machine.
func (c *changes) startMonitor(ctx context.Context, restart bool) error {
	if err := c.Start(ctx, unitName(kindMonitor), restart); err != nil {
		return err
	}
	return c.Start(ctx, backupTimer, false)
}
