//go:build !linux

package main

// endWithGoRun does nothing on this system. If go run is killed, the user must stop this process too.
func endWithGoRun() error { return nil }
