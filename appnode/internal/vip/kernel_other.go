//go:build !linux

package vip

import "errors"

// Kernel returns an error, because only Linux supports address lifetimes for both IPv4 and IPv6.
func Kernel(Address) (Machine, error) {
	return nil, errors.New("--vip requires Linux: start the node without it")
}
