package safepath

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"golang.org/x/sys/unix"
)

// maxLinks is Linux's limit on the symbolic links in one path.
const maxLinks = 40

// walker is a position in a path: an open directory, and the name of an entry in it.
type walker struct {
	dir     int
	dirStat unix.Stat_t
	dirName string // contains no links
	base    string
}

// walk returns the position of the last element of name, which need not exist. The caller must close it.
func walk(name string) (*walker, error) {
	if name == "" {
		return nil, unix.ENOENT
	}

	w := &walker{dir: unix.AT_FDCWD}
	if err := w.resolve(name); err != nil {
		w.close()
		return nil, err
	}
	return w, nil
}

// elements splits a path. The first element is "/" or ".", and so is never a link.
func elements(path string) []string {
	all := []string{"."}
	if filepath.IsAbs(path) {
		all[0] = "/"
	}
	for element := range strings.SplitSeq(path, "/") {
		if element == "" {
			element = "."
		}
		all = append(all, element)
	}
	return all
}

func (w *walker) resolve(name string) error {
	rest := elements(name)
	buffer := make([]byte, unix.PathMax)
	for links := 0; links <= maxLinks; {
		w.base, rest = rest[0], rest[1:]

		// Judge the entry before reading it, because only a trusted one cannot change in between.
		isTrusted := w.isTrusted()
		n, err := unix.Readlinkat(w.dir, w.base, buffer)
		isLink := err == nil

		switch {
		case isLink && !isTrusted:
			return unsafeEntry(w.path(), "is a symbolic link")
		case isLink:
			rest = append(elements(string(buffer[:n])), rest...)
			links++
		case len(rest) == 0:
			return nil
		default:
			if err := w.descend(); err != nil {
				return err
			}
		}
	}
	return unix.ELOOP
}

// descend enters the current entry. It fails if that has become a link.
func (w *walker) descend() error {
	next, err := w.openat(searchOnly|unix.O_DIRECTORY, 0)
	if err != nil {
		return err
	}

	w.close()
	w.dir = next
	w.dirName = w.path()
	return unix.Fstat(next, &w.dirStat)
}

// open opens the current entry, and returns its descriptor.
func (w *walker) open(flag int, perm fs.FileMode) (int, error) {
	if !w.isShared() {
		return w.openat(flag, perm)
	}

	// Opening another account's pipe could block forever.
	isTrusted := w.isTrusted()
	if !isTrusted {
		flag |= unix.O_NONBLOCK
	}
	fd, err := w.openat(flag, perm)
	if err != nil {
		return 0, err
	}
	if err := w.checkOpened(fd, isTrusted); err != nil {
		return 0, errors.Join(err, unix.Close(fd))
	}
	return fd, nil
}

// checkOpened checks the file that was opened in a shared directory.
func (w *walker) checkOpened(fd int, isTrusted bool) error {
	var file, entry unix.Stat_t
	if err := unix.Fstat(fd, &file); err != nil {
		return err
	}

	kind := file.Mode & unix.S_IFMT
	switch {
	case kind == unix.S_IFDIR:
		return nil
	case kind != unix.S_IFREG && !isTrusted:
		return unsafeEntry(w.path(), "is not a regular file")
	case file.Uid == w.dirStat.Uid && w.dirStat.Mode&0o022 == 0:
		return nil // The only account that could have linked this file here owns it anyway.
	}

	// Removing a hard link after the open would hide it from the descriptor's count, so look at the entry too.
	err := unix.Fstatat(w.dir, w.base, &entry, unix.AT_SYMLINK_NOFOLLOW)
	switch {
	case err != nil || entry.Dev != file.Dev || entry.Ino != file.Ino:
		return unsafeEntry(w.path(), "was just replaced")
	case file.Nlink > 1 || entry.Nlink > 1:
		return unsafeEntry(w.path(), "is a hard link")
	}
	return nil
}

func (w *walker) openat(flag int, perm fs.FileMode) (int, error) {
	for {
		fd, err := unix.Openat(w.dir, w.base, flag|unix.O_NOFOLLOW|unix.O_NOCTTY|unix.O_CLOEXEC, uint32(perm))
		if !errors.Is(err, unix.EINTR) {
			return fd, err
		}
	}
}

// isShared reports whether another account can write the directory. An ACL that allows it shows in the group's bits.
func (w *walker) isShared() bool {
	if os.Geteuid() != 0 {
		return w.dirStat.Mode&0o002 != 0
	}
	return w.dirStat.Uid != 0 || w.dirStat.Mode&0o022 != 0
}

// isTrusted reports whether no other account can have made or can replace the current entry. In a sticky directory such
// as /tmp, that depends on the entry's owner.
func (w *walker) isTrusted() bool {
	if !w.isShared() {
		return true
	}
	if w.dirStat.Mode&unix.S_ISVTX == 0 || !isOurs(w.dirStat.Uid) {
		return false
	}

	var entry unix.Stat_t
	return unix.Fstatat(w.dir, w.base, &entry, unix.AT_SYMLINK_NOFOLLOW) == nil && isOurs(entry.Uid) && entry.Nlink == 1
}

func isOurs(uid uint32) bool { return uid == 0 || int(uid) == os.Geteuid() }

func (w *walker) path() string {
	if w.base == "/" {
		return "/"
	}
	return filepath.Join(w.dirName, w.base)
}

func (w *walker) close() {
	if w.dir != unix.AT_FDCWD {
		_ = unix.Close(w.dir) // Nothing was written.
	}
}

func unsafeEntry(path, fault string) error {
	return fmt.Errorf("%s %s, %w. Check who put it there, and use the real path or a copy", path, fault, ErrUnsafe)
}
