package host

import (
	"errors"

	"understudy.example/pkg/sys/disk"
)

const lockFile = "/run/understudy-setup.lock"

// Lock verifies that the caller can set up the packaged unit, and excludes other commands from changing the machine.
// Unless it fails, the caller must call [Changes.Close].
func (c *Changes) Lock(unit string) error {
	if !c.Machine.IsRoot() {
		return Reject("only root can set up a machine: rerun the command with sudo")
	}
	if HasSystemd(c.Machine) && !HasUnit(c.Machine, unit) {
		return Reject("this machine has no unit %s: install the package first, with apt install ./understudy_*.deb", unit)
	}
	lock, err := disk.OS().Lock("", c.Path(lockFile))
	if errors.Is(err, disk.ErrLocked) {
		return Reject("another init, join, leave or proxy command is running on this machine: wait for it to finish")
	}
	if err != nil {
		return err
	}
	c.lock = lock
	return nil
}

// Close releases the files and the lock. It rolls nothing back.
func (c *Changes) Close() {
	for _, f := range c.open {
		_ = f.Close() // Its changes were synced.
	}
	if c.lock != nil {
		_ = c.lock.Close() // Nothing was written to the file.
	}
}
