//go:build !linux

package disk

import "os"

// datasync falls back to a full sync on systems other than Linux.
func datasync(f *os.File) error { return f.Sync() }
