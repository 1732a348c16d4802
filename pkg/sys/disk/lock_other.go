//go:build !unix

package disk

import (
	"errors"
	"os"
)

// tryLock fails, because the servers need Unix. The Go library imports this package, but locks no files.
func tryLock(*os.File) error { return errors.ErrUnsupported }
