//go:build !linux

package isolate

import "errors"

var errUnsupported = errors.New("namespaces require Linux")

func start(_ bool, run func(unavailable error) int) int { return run(errUnsupported) }

func mount(string, int64) error { return errUnsupported }

func unmount(string) error { return errUnsupported }
