//go:build !linux

package host

import "net/netip"

// Lifetimes implements [Machine]. It treats all addresses as static.
func (Local) Lifetimes() map[netip.Addr]Lifetime { return nil }
