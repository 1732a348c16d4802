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
	"slices"
	"strings"
	"syscall"

	"understudy.example/client/internal/safepath"
	"understudy.example/pkg/sys/textfile"
)

const (
	// passwordName is the name of the default password file in a state directory.
	passwordName = "local-password"
	// passwordSuffix turns the name of a login file into that of its default password file.
	passwordSuffix = "." + passwordName
	// MinPasswordBytes makes a password too long to guess, because failed logins are not throttled.
	MinPasswordBytes = 16
	maxPasswordBytes = 256
	// maxPasswordFileBytes bounds the number of passwords.
	maxPasswordFileBytes = 4096
)

// readPasswords returns the passwords in a file, or nil if the file does not exist.
func (s Settings) readPasswords(name string) ([]string, error) {
	text, err := s.readPasswordFile(name)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("read the local password: %w", err)
	}
	return ParsePasswords(name, text)
}

func (s Settings) readPasswordFile(name string) (string, error) {
	f, err := s.openPassword(name)
	if err != nil {
		return "", err
	}
	defer f.Close()

	text, err := io.ReadAll(io.LimitReader(f, maxPasswordFileBytes+1))
	return string(text), err
}

// ParsePasswords returns the passwords in the named file's text, of which there is at least one. It skips blank lines. Its
// errors never include a password.
func ParsePasswords(name, text string) (passwords []string, err error) {
	if len(text) > maxPasswordFileBytes {
		return nil, fmt.Errorf("%s is larger than %d bytes: remove the unused passwords", name, maxPasswordFileBytes)
	}

	decoded, err := textfile.Decode([]byte(text))
	if err != nil {
		return nil, fmt.Errorf("%s, %w", name, err)
	}

	for line := range strings.Lines(string(decoded)) {
		if password := strings.TrimSpace(line); password != "" {
			passwords = append(passwords, password)
		}
	}
	if len(passwords) == 0 || slices.ContainsFunc(passwords, isInvalidPassword) {
		return nil, fmt.Errorf("%s must contain one password per line, of %d to %d printable ASCII characters "+
			"without spaces", name, MinPasswordBytes, maxPasswordBytes)
	}
	return passwords, nil
}

func isInvalidPassword(password string) bool {
	// The other characters survive in an HTTP header, which is how etcd clients send the password.
	isInvalid := func(r rune) bool { return r <= ' ' || r > '~' }
	return len(password) < MinPasswordBytes || len(password) > maxPasswordBytes || strings.ContainsFunc(password, isInvalid)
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

// createPassword stores the initial password in a new file with mode 0600, and returns the file's passwords. They
// differ if a second proxy created the file first.
func (s Settings) createPassword(name string) ([]string, error) {
	initial := cmp.Or(s.InitialPassword, rand.Text())
	if err := writeNewFile(name, initial+"\n"); err != nil && !errors.Is(err, fs.ErrExist) {
		return nil, fmt.Errorf("create %s: %w; choose another file with --local-password-file", name, err)
	}

	passwords, err := s.readPasswords(name)
	if err == nil && passwords == nil {
		return nil, fmt.Errorf("%s is a broken symbolic link: create its target, or remove it", name)
	}
	return passwords, err
}

// writeNewFile creates a private file atomically, so that neither a crash nor a concurrent reader finds it empty.
func writeNewFile(name, text string) error {
	dir, err := os.OpenRoot(filepath.Dir(name))
	if err != nil {
		return err
	}
	defer dir.Close()

	f, err := safepath.NewPendingFile(dir, filepath.Base(name))
	if err != nil {
		return err
	}
	defer func() { _ = f.Cleanup() }() // It does something only after another error.

	if _, err := f.WriteString(text); err != nil {
		return err
	}
	return f.Create()
}
