//go:build !linux

package secure

import "net"

// cork does nothing, because only Linux has TCP_CORK.
func cork(net.Conn) {}
