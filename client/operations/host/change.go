package host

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
	"syscall"
	"time"

	"understudy.example/client/internal/safepath"
	"understudy.example/pkg/sys/disk"
	"understudy.example/pkg/sys/envfile"
	"understudy.example/pkg/sys/systemd"
)

// UndoTimeout is the timeout for a full rollback. It exceeds the time a unit may take to stop.
const UndoTimeout = 3 * time.Minute

// Changes modifies a machine and records how to roll each modification back. Every step leaves the machine in a state
// from which the command can be rerun.
type Changes struct {
	Machine     Machine
	Out         io.Writer // receives messages for the operator
	UndoMessage string    // overrides Undo's message when other changes remain on the machine

	lock  io.Closer
	files []func() error // undo log of file changes
	open  []*os.File     // files that the undo log needs
	units []unitState
}

// unitState is a unit's state before it was first modified.
type unitState struct {
	name            string
	enabled, active bool
	restarted       bool
}

// Path returns where this process finds the machine's file with the given name.
func (c *Changes) Path(name string) string { return filepath.Join(c.Machine.Root(), name) }

// MkdirParent creates file's parent directory. The daemons do not run as root, so the directory is made world-readable
// regardless of the umask.
func (c *Changes) MkdirParent(file string) error {
	name := filepath.Dir(file)
	if _, err := os.Stat(name); err == nil {
		return nil
	}
	if err := c.MkdirParent(name); err != nil {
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
	c.files = append(c.files, func() error { return RemoveFile(name) })

	dir, err := safepath.OpenFile(name, os.O_RDONLY|syscall.O_DIRECTORY, 0)
	if err != nil {
		return err
	}
	defer dir.Close()
	return dir.Chmod(0o755)
}

// WriteFile creates a file with the given mode, or replaces an existing file's contents.
func (c *Changes) WriteFile(name, text string, mode fs.FileMode) error {
	file := c.Path(name)
	if err := c.MkdirParent(file); err != nil {
		return err
	}

	old, err := safepath.ReadFile(file)
	undo := func() error { return ReplaceFile(file, old, mode) }
	if errors.Is(err, fs.ErrNotExist) {
		undo = func() error { return RemoveFile(file) }
	} else if err != nil {
		return err
	}

	c.files = append(c.files, undo)
	return ReplaceFile(file, []byte(text), mode)
}

// ReplaceFile writes a file atomically and durably, preserving an existing file's mode and owner.
func ReplaceFile(file string, text []byte, mode fs.FileMode) error {
	return ReplaceFileLike(file, text, mode, nil)
}

// ReplaceFileLike is like [ReplaceFile], but takes the mode and owner from like, unless that is nil.
func ReplaceFileLike(file string, text []byte, mode fs.FileMode, like fs.FileInfo) error {
	dir, base, err := safepath.OpenParent(file)
	if err != nil {
		return err
	}
	defer dir.Close()

	f, err := safepath.NewPendingFile(dir, base)
	if err != nil {
		return fmt.Errorf("write %s: %w", file, err)
	}
	defer func() { _ = f.Cleanup() }() // It does something only after another error.

	if like == nil {
		like, _ = dir.Lstat(base) // nil for a new file
	}
	if like != nil && like.Mode().IsRegular() {
		mode = like.Mode().Perm()
		if err := f.CopyOwner(like); err != nil {
			return err
		}
	}

	_, err = f.Write(text)
	if err := errors.Join(err, f.Chmod(mode)); err != nil {
		return err
	}
	return f.Replace()
}

// RemoveFile removes a file or an empty directory, if it exists.
func RemoveFile(file string) error {
	dir, base, err := safepath.OpenParent(file)
	if err != nil {
		return disk.IgnoreMissing(err)
	}
	defer dir.Close()
	return disk.IgnoreMissing(dir.Remove(base))
}

// Systemctl runs systemctl. [Changes.Undo] does not roll that back.
func (c *Changes) Systemctl(ctx context.Context, args ...string) error {
	_, err := c.Machine.Run(ctx, "systemctl", args...)
	return err
}

// IsActive reports whether systemd is running the unit.
func (c *Changes) IsActive(ctx context.Context, unit string) bool {
	return isActive(ctx, c.Machine, unit)
}

// Remember makes [Changes.Undo] return units to their present state, unless it knows an earlier one. Undo handles them in
// this order, so a socket must precede its service, which restarting it interrupts.
func (c *Changes) Remember(ctx context.Context, units ...string) error {
	for _, unit := range units {
		if c.remembered(unit) != nil {
			continue
		}

		state := unitState{name: unit, enabled: c.isEnabled(ctx, unit), active: c.IsActive(ctx, unit)}
		if err := ctx.Err(); err != nil {
			return err // The state is unreliable now, so undo could stop a running unit.
		}
		c.units = append(c.units, state)
	}
	return nil
}

// remembered returns a unit's state before the changes, or nil.
func (c *Changes) remembered(unit string) *unitState {
	if i := slices.IndexFunc(c.units, func(u unitState) bool { return u.name == unit }); i >= 0 {
		return &c.units[i]
	}
	return nil
}

func (c *Changes) isEnabled(ctx context.Context, unit string) bool {
	return c.Systemctl(ctx, "is-enabled", unit) == nil
}

// Start enables and starts a unit. A running unit is restarted only if restart is set.
func (c *Changes) Start(ctx context.Context, unit string, restart bool) error {
	active := c.IsActive(ctx, unit)
	if active && !restart && c.isEnabled(ctx, unit) {
		return nil
	}
	if err := cmp.Or(c.Remember(ctx, unit), ctx.Err()); err != nil {
		return err
	}
	if restart {
		c.remembered(unit).restarted = true
	}

	verb, summary := "start", "started"
	if restart && active {
		verb, summary = "restart", "restarted"
	}
	if err := c.Systemctl(ctx, "enable", unit); err != nil {
		return err
	}
	if err := c.Systemctl(ctx, verb, unit); err != nil {
		log, logErr := c.Machine.Run(ctx, "journalctl", "--unit", unit, "--lines", "8", "--output", "cat", "--no-pager")
		if logErr != nil {
			return err
		}
		return fmt.Errorf("%s failed to start. Last log lines:\n%s", unit, log)
	}
	fmt.Fprintf(c.Out, "%s %s; enabled at boot\n", summary, unit)
	return nil
}

// OnUndo makes [Changes.Undo] call restore after it has reverted all later changes to files.
func (c *Changes) OnUndo(restore func() error) { c.files = append(c.files, restore) }

// StopOnUndo makes [Changes.Undo] stop and disable a unit, regardless of its prior state.
func (c *Changes) StopOnUndo(unit string) {
	c.units = slices.DeleteFunc(c.units, func(u unitState) bool { return u.name == unit })
	c.units = append(c.units, unitState{name: unit})
}

// ForgetOnUndo makes [Changes.Undo] delete the translation of a unit's settings, if it stops that unit. The translation
// would still have the values that were rolled back. A unit that Undo restarts translates its settings again.
func (c *Changes) ForgetOnUndo(unit, settings string) {
	c.OnUndo(func() error {
		if before := c.remembered(unit); before == nil || before.active {
			return nil
		}
		return envfile.Forget(systemd.Root(c.Machine.Root()), settings)
	})
}

// Permanently runs step, whose changes to files [Changes.Undo] will keep.
func (c *Changes) Permanently(step func() error) error {
	earlier := c.files
	defer func() { c.files = earlier }()
	return step()
}

// HasChangedFiles reports whether [Changes.Undo] has any file to restore.
func (c *Changes) HasChangedFiles() bool { return len(c.files) > 0 }

// Undo rolls back all changes, even if ctx has been canceled by Ctrl-C. It returns cause, combined with any rollback
// error. New units are stopped before their files are removed, and once more afterwards. Existing units are restarted
// after their files are restored.
func (c *Changes) Undo(ctx context.Context, cause error) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), UndoTimeout)
	defer cancel()
	var err error
	for _, u := range c.units {
		if !u.active {
			err = errors.Join(err, c.Systemctl(ctx, "stop", u.name))
		}
		if !u.enabled {
			err = errors.Join(err, c.Systemctl(ctx, "disable", u.name))
		}
	}
	if err != nil { // A daemon may still be using the files.
		return fmt.Errorf("%w\nRollback failed: %w", cause, err)
	}
	for _, undo := range slices.Backward(c.files) {
		err = errors.Join(err, undo())
	}
	if HasSystemd(c.Machine) {
		err = errors.Join(err, c.Systemctl(ctx, "daemon-reload"))
	}
	for _, u := range c.units {
		if !u.active { // A socket may have started it again, before its files were restored.
			err = errors.Join(err, c.Systemctl(ctx, "stop", u.name))
		}
	}
	for _, u := range c.units {
		if u.enabled && !c.isEnabled(ctx, u.name) { // Disabling a service also disables its socket.
			err = errors.Join(err, c.Systemctl(ctx, "enable", u.name))
		}
		if u.active && u.restarted {
			err = errors.Join(err, c.Systemctl(ctx, "restart", u.name))
		} else if u.active {
			err = errors.Join(err, c.Systemctl(ctx, "start", u.name))
		}
	}
	if err != nil {
		return fmt.Errorf("%w\nRollback incomplete: %w", cause, err)
	}
	fmt.Fprintln(c.Out, cmp.Or(c.UndoMessage, "rolled back all changes to this machine"))
	return cause
}
