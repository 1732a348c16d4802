package setup

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"syscall"
	"time"

	"understudy.example/client/internal/safepath"
)

// undoTimeout is the timeout for a full rollback. It exceeds the time a unit may take to stop.
const undoTimeout = 3 * time.Minute

// changes modifies a machine and records how to roll each modification back. Every step leaves the machine in a state
// from which the command can be rerun.
type changes struct {
	machine     Machine
	out         io.Writer
	undoMessage string         // overrides undo's message when other changes remain on the machine
	files       []func() error // undo log of file changes
	open        []*os.File     // files that the undo log needs
	units       []unitState
}

// unitState is a unit's state before it was first modified.
type unitState struct {
	name            string
	enabled, active bool
	restarted       bool
}

func (c *changes) path(name string) string { return filepath.Join(c.machine.Root(), name) }

// mkdirParent creates file's parent directory. The daemons do not run as root, so the directory is made world-readable
// regardless of the umask.
func (c *changes) mkdirParent(file string) error {
	name := filepath.Dir(file)
	if _, err := os.Stat(name); err == nil {
		return nil
	}
	if err := c.mkdirParent(name); err != nil {
		return err
	}

	parent, base, err := safepath.OpenParent(name)
	if err != nil {
		return err
	}
	defer parent.Close()
	if err := parent.Mkdir(base, 0o755); err != nil {
		return err
	}
	c.files = append(c.files, func() error { return removeFile(name) })

	dir, err := safepath.OpenFile(name, os.O_RDONLY|syscall.O_DIRECTORY, 0)
	if err != nil {
		return err
	}
	defer dir.Close()
	return dir.Chmod(0o755)
}

// writeFile creates a file with the given mode, or replaces an existing file's contents.
func (c *changes) writeFile(name, text string, mode fs.FileMode) error {
	file := c.path(name)
	if err := c.mkdirParent(file); err != nil {
		return err
	}

	old, err := safepath.ReadFile(file)
	undo := func() error { return replaceFile(file, old, mode) }
	if errors.Is(err, fs.ErrNotExist) {
		undo = func() error { return removeFile(file) }
	} else if err != nil {
		return err
	}

	c.files = append(c.files, undo)
	return replaceFile(file, []byte(text), mode)
}

// replaceFile writes a file atomically and durably, preserving an existing file's mode and owner.
func replaceFile(file string, text []byte, mode fs.FileMode) error {
	return replaceFileLike(file, text, mode, nil)
}

// replaceFileLike is like [replaceFile], but takes the mode and owner from like, unless that is nil.
func replaceFileLike(file string, text []byte, mode fs.FileMode, like fs.FileInfo) error {
	dir, base, err := safepath.OpenParent(file)
	if err != nil {
		return err
	}
	defer dir.Close()

	if like == nil {
		like, _ = dir.Lstat(base) // nil for a new file
	}
	owner, group := -1, -1
	if like != nil && like.Mode().IsRegular() {
		mode = like.Mode().Perm()
		if stat, ok := like.Sys().(*syscall.Stat_t); ok {
			owner, group = int(stat.Uid), int(stat.Gid)
		}
	}

	f, temp, err := safepath.CreateTemp(dir, base)
	if err != nil {
		return fmt.Errorf("write %s: %w", file, err)
	}
	_, err = f.Write(text)
	if err := errors.Join(err, f.Chown(owner, group), f.Chmod(mode), f.Sync(), f.Close()); err != nil {
		return errors.Join(err, dir.Remove(temp))
	}
	if err := dir.Rename(temp, base); err != nil {
		return errors.Join(err, dir.Remove(temp))
	}
	return safepath.SyncDir(dir)
}

// removeFile removes a file or an empty directory, if it exists.
func removeFile(file string) error {
	dir, base, err := safepath.OpenParent(file)
	if err != nil {
		return ignoreMissing(err)
	}
	defer dir.Close()
	return ignoreMissing(dir.Remove(base))
}

func ignoreMissing(err error) error {
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

// set updates variables in a daemon's settings and reports whether any changed.
func (c *changes) set(s settings, values ...setting) (changed bool, err error) {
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
	if err := c.writeFile(settingsFile(s.kind), s.text, 0o640); err != nil {
		return false, err
	}
	fmt.Fprintf(c.out, "set in %s: %s\n", settingsFile(s.kind), strings.Join(summary, " "))
	return true, nil
}

// writeOnUndo makes undo write s after it has reverted all later changes to the same file.
func (c *changes) writeOnUndo(s settings) {
	c.files = append(c.files, func() error { return replaceFile(c.path(settingsFile(s.kind)), []byte(s.text), 0o640) })
}

// removeDataOnUndo makes undo empty a daemon's data directory, provided it is currently empty. The directory itself is
// kept, because it may be a mount point.
func (c *changes) removeDataOnUndo(kind string) {
	before, err := os.ReadDir(c.path(dataDir(kind)))
	if (err != nil && !errors.Is(err, fs.ErrNotExist)) || slices.ContainsFunc(before, isData) {
		return
	}
	c.files = append(c.files, func() error { return c.removeData(kind) })
}

// discardOnUndo makes undo stop and disable a daemon and empty its data directory, regardless of their prior state.
func (c *changes) discardOnUndo(kind string) {
	c.units = slices.DeleteFunc(c.units, func(u unitState) bool { return u.name == unitName(kind) })
	c.units = append(c.units, unitState{name: unitName(kind)})
	c.files = append(c.files, func() error { return c.removeData(kind) })
}

func (c *changes) removeData(kind string) error { return c.forEachData(kind, (*os.Root).RemoveAll) }

// forEachData calls fn for the data in a daemon's directory, which may be missing. The daemon's account can plant links
// there, so fn must work through dir.
func (c *changes) forEachData(kind string, fn func(dir *os.Root, name string) error) error {
	dir, err := safepath.OpenDir(c.path(dataDir(kind)))
	if err != nil {
		return ignoreMissing(err)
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

func (c *changes) systemctl(ctx context.Context, args ...string) error {
	_, err := c.machine.Run(ctx, "systemctl", args...)
	return err
}

func (c *changes) isActive(ctx context.Context, unit string) bool {
	return hasSystemd(c.machine) && c.systemctl(ctx, "is-active", unit) == nil
}

// start enables and starts a unit. A running unit is restarted only if restart is set.
func (c *changes) start(ctx context.Context, unit string, restart bool) error {
	enabled, active := c.systemctl(ctx, "is-enabled", unit) == nil, c.isActive(ctx, unit)
	if enabled && active && !restart {
		return nil
	}
	if err := ctx.Err(); err != nil {
		return err // enabled and active are unreliable now, so undo could stop a running unit.
	}
	c.units = append(c.units, unitState{unit, enabled, active, restart})
	verb, summary := "start", "started"
	if restart && active {
		verb, summary = "restart", "restarted"
	}
	if err := c.systemctl(ctx, "enable", unit); err != nil {
		return err
	}
	if err := c.systemctl(ctx, verb, unit); err != nil {
		log, logErr := c.machine.Run(ctx, "journalctl", "--unit", unit, "--lines", "8", "--output", "cat", "--no-pager")
		if logErr != nil {
			return err
		}
		return fmt.Errorf("%s failed to start. Last log lines:\n%s", unit, log)
	}
	fmt.Fprintf(c.out, "%s %s; enabled at boot\n", summary, unit)
	return nil
}

// startMonitor starts the monitor and the daily backup timer, which runs on every monitor's machine.
func (c *changes) startMonitor(ctx context.Context, restart bool) error {
	if err := c.start(ctx, unitName(kindMonitor), restart); err != nil {
		return err
	}
	return c.start(ctx, backupTimer, false)
}

// undo rolls back all changes, even if ctx has been canceled by Ctrl-C. It returns cause, combined with any rollback
// error. New units are stopped before their files are removed, and existing units are restarted after their files are
// restored.
func (c *changes) undo(ctx context.Context, cause error) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), undoTimeout)
	defer cancel()
	var err error
	for _, u := range c.units {
		if !u.active {
			err = errors.Join(err, c.systemctl(ctx, "stop", u.name))
		}
		if !u.enabled {
			err = errors.Join(err, c.systemctl(ctx, "disable", u.name))
		}
	}
	if err != nil { // A daemon may still be using the files.
		return fmt.Errorf("%w\nRollback failed: %w", cause, err)
	}
	for _, undo := range slices.Backward(c.files) {
		err = errors.Join(err, undo())
	}
	if hasSystemd(c.machine) {
		err = errors.Join(err, c.systemctl(ctx, "daemon-reload"))
	}
	for _, u := range c.units {
		if u.active && u.restarted {
			err = errors.Join(err, c.systemctl(ctx, "restart", u.name))
		} else if u.active {
			err = errors.Join(err, c.systemctl(ctx, "start", u.name))
		}
	}
	if err != nil {
		return fmt.Errorf("%w\nRollback incomplete: %w", cause, err)
	}
	fmt.Fprintln(c.out, cmp.Or(c.undoMessage, "rolled back all changes to this machine"))
	return cause
}
