package proxy

import (
	"cmp"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"understudy.example/pkg/sys/disk"
)

const (
	// passwordName is the name of the default password file in a state directory.
	passwordName = "local-password"
	// passwordSuffix turns the name of a login file into that of its default password file.
	passwordSuffix = "." + passwordName
	// Failed logins are not throttled, so a password must be too long to guess.
	minPasswordBytes = 16
	maxPasswordBytes = 256
)

// readPassword returns the password in a file, or "" if the file does not exist. Its errors never include the password.
func (s Settings) readPassword(name string) (string, error) {
	f, err := s.openPassword(name)
	if errors.Is(err, fs.ErrNotExist) {
		return "", nil
	}
	if err != nil {
		return "", fmt.Errorf("read the local password: %w", err)
	}
	defer f.Close()

	text, err := io.ReadAll(io.LimitReader(f, 2*maxPasswordBytes))
	if err != nil {
		return "", fmt.Errorf("read the local password: %w", err)
	}

	// These characters survive in an HTTP header, which is how etcd clients send the password.
	password := strings.TrimSpace(string(text))
	isInvalid := func(r rune) bool { return r <= ' ' || r > '~' }
	if len(password) < minPasswordBytes || len(password) > maxPasswordBytes || strings.ContainsFunc(password, isInvalid) {
		return "", fmt.Errorf("%s must contain one password of %d to %d printable ASCII characters without spaces: "+
			"correct it, or delete it to generate one", name, minPasswordBytes, maxPasswordBytes)
	}
	return password, nil
}

// openPassword opens a password file and checks who controls it.
//
// In a shared directory, another user could plant the default file before the proxy's first start, so an unsafe one is
// rejected. A file that the operator named causes only a warning, because it may belong to the application or be on a
// volume with a fixed mode.
func (s Settings) openPassword(name string) (*os.File, error) {
	// A planted link could point to a file of root whose contents are public, such as /etc/machine-id.
	link, err := os.Lstat(name)
	if err != nil {
		return nil, err
	}
	f, err := os.Open(name)
	if err != nil {
		return nil, err
	}
	info, err := f.Stat()
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}

	isUnsafe := !s.trustsOwner(link) || !s.trustsOwner(info) || info.Mode()&0o002 != 0
	switch {
	case isUnsafe && s.PasswordFile == "":
		_ = f.Close()
		return nil, fmt.Errorf("another user owns or can write %s, and may have chosen the password: "+
			"delete it to generate one, or confirm it with --local-password-file", name)
	case isUnsafe:
		s.Log.Warn().Str("file", name).
			Msg("another user owns or can write the local password file, and so can use the proxy: check its owner and mode")
	case info.Mode()&0o004 != 0:
		s.Log.Warn().Str("file", name).
			Msg("local password file is world-readable, so any local user can use the proxy: run chmod o-r")
	}
	return f, nil
}

// trustsOwner reports whether a file belongs to root, the proxy's user or the login file's owner, all of whom already have
// the login's access.
func (s Settings) trustsOwner(info fs.FileInfo) bool {
	owner := fileOwner(info)
	if owner == 0 || owner == os.Geteuid() {
		return true
	}

	login, err := os.Stat(s.LoginFile)
	return err == nil && owner == fileOwner(login)
}

func fileOwner(info fs.FileInfo) int { return int(info.Sys().(*syscall.Stat_t).Uid) }

// createPassword stores the initial password in a new file with mode 0600, and returns the file's password. That is another
// one if a second proxy created the file first.
func (s Settings) createPassword(name string) (string, error) {
	initial := cmp.Or(s.InitialPassword, rand.Text())
	if err := writeNewFile(name, initial+"\n"); err != nil && !errors.Is(err, fs.ErrExist) {
		return "", fmt.Errorf("create %s: %w; choose another file with --local-password-file", name, err)
	}

	password, err := s.readPassword(name)
	if err == nil && password == "" {
		return "", fmt.Errorf("%s is a broken symbolic link: create its target, or remove it", name)
	}
	return password, err
}

// writeNewFile creates a private file atomically, so that neither a crash nor a concurrent reader finds it empty.
func writeNewFile(name, text string) error {
	temp, err := os.CreateTemp(filepath.Dir(name), filepath.Base(name)+".*"+disk.TempSuffix)
	if err != nil {
		return err
	}
	defer os.Remove(temp.Name())

	_, err = temp.WriteString(text)
	if err := errors.Join(err, temp.Sync(), temp.Close()); err != nil {
		return err
	}

	if err := os.Link(temp.Name(), name); err != nil {
		return err
	}
	return disk.OS().SyncDir("create the local password", filepath.Dir(name))
}
