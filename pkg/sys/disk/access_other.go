//go:build !linux

package disk

import (
	"errors"
	"os"
)

// Access only checks that name exists, on systems other than Linux.
func (osFS) Access(_, name string) error {
	_, err := os.Stat(name)
	return err
}

func (osFS) Available(_, _ string) (int64, error) { return 0, errors.ErrUnsupported }
