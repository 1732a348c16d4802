//go:build !linux

package netns

import (
	"errors"
	"os/exec"
	"time"
)

var errUnsupported = errors.New("network namespaces require Linux")

type machine struct{}

func (*machine) close() error { return nil }

func (*Host) enter(func() error) error { return errUnsupported }

func sleepPrecisely(time.Duration) error { return errUnsupported }

// New is not supported on this platform.
func New() (*Network, error) { return nil, errUnsupported }

// Add is not supported on this platform.
func (*Network) Add(string) (*Host, error) { return nil, errUnsupported }

// Up is not supported on this platform.
func (*Host) SetUp(bool) error { return errUnsupported }

// Start is not supported on this platform.
func (*Host) Start(*exec.Cmd) error { return errUnsupported }
