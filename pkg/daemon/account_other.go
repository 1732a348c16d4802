//go:build !linux

package daemon

// runAs only calls f, because the package's units exist only on Linux.
func runAs(_ string, f func() error) error { return f() }
