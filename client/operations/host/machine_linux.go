package host

import (
	"net/netip"
	"syscall"
)

// Lifetimes implements [Machine]. It reads the address flags through rtnetlink(7).
func (Local) Lifetimes() map[netip.Addr]Lifetime {
	dump, _ := syscall.NetlinkRIB(syscall.RTM_GETADDR, syscall.AF_UNSPEC) // On error, treat all addresses as static.
	messages, _ := syscall.ParseNetlinkMessage(dump)
	lifetimes := map[netip.Addr]Lifetime{}
	for _, m := range messages {
		if m.Header.Type != syscall.RTM_NEWADDR || len(m.Data) < syscall.SizeofIfAddrmsg {
			continue
		}
		family, flags, lifetime := m.Data[0], m.Data[2], Leased // fields of struct ifaddrmsg
		switch {
		case flags&syscall.IFA_F_DEPRECATED != 0, family == syscall.AF_INET6 && flags&syscall.IFA_F_TEMPORARY != 0:
			lifetime = Temporary
		case flags&syscall.IFA_F_PERMANENT != 0:
			continue
		}
		attributes, _ := syscall.ParseNetlinkRouteAttr(&m)
		for _, a := range attributes {
			if a.Attr.Type == syscall.IFA_ADDRESS || a.Attr.Type == syscall.IFA_LOCAL {
				ip, _ := netip.AddrFromSlice(a.Value)
				lifetimes[ip] = lifetime
			}
		}
	}
	return lifetimes
}
