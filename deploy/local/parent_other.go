//go:build !linux

package main

// exitWithGoRun is a no-op on this platform. If go run is killed, the user must stop this process separately.
func exitWithGoRun() error { return nil }
