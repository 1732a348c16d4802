//go:build !linux

package netns

import (
	"errors"
	"os/exec"
)

var errUnsupported = errors.New("this system has no network namespaces: Linux has")

type machine struct{}

func (*machine) close() error { return nil }

// New makes a network.
func New() (*Network, error) { return nil, errUnsupported }

// Add adds a host.
func (*Network) Add(string) (*Host, error) { return nil, errUnsupported }

// Up brings the host's end of its cable up or down.
func (*Host) Up(bool) error { return errUnsupported }

// Start starts a command on the host.
func (*Host) Start(*exec.Cmd) error { return errUnsupported }
