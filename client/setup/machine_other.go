//go:build !linux

package setup

import "net/netip"

// Lifetimes implements [Machine]. All addresses count as static.
func (Local) Lifetimes() map[netip.Addr]Lifetime { return nil }
