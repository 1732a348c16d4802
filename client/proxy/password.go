package proxy

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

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
func readPassword(name string) (string, error) {
	f, err := os.Open(name)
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

// createPassword stores a random password in a new file with mode 0600, and returns the file's password. That is another
// one if a second proxy created the file first.
func createPassword(name string) (string, error) {
	if err := writeNewFile(name, rand.Text()+"\n"); err != nil && !errors.Is(err, fs.ErrExist) {
		return "", fmt.Errorf("create %s: %w; choose another file with --local-password-file", name, err)
	}

	password, err := readPassword(name)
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
