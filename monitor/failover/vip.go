package failover

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
)

// The virtual IP follows the default map's primary. A primary may be unable to use it, for example because it lacks the
// privileges, or because its client-facing link is down while heartbeats and replication use another. The map is then
// being served, but clients of the virtual IP get no response.
//
// Each node reports whether it could hold the virtual IP. The monitor uses this in two ways:
//   - A primary that has been unable to for vipDelay hands over to a standby that has been able to for as long. The
//     primary still works, so this is a switchover. It is subject to degradedCooldown, because a fault that appears
//     only on the current holder would otherwise cause flapping.
//   - Whenever the monitor chooses a node for the default map, it prefers one that can hold the virtual IP.
//
// Only a node's report about its own machine counts. A standby that gets no response at the virtual IP may itself be at
// fault, and a handover would then cut off all clients. A node that reports nothing about the virtual IP is neither the
// source nor the target of such a handover. See "Virtual IP" in docs/protocol.md.

// vipDelay is how long the primary must have been unable to use the virtual IP, and a standby able to. When a network
// switch restarts, both nodes lose carrier, but they notice the loss and the recovery at different times.
const vipDelay = 3 * time.Second

// recordVIPState records the virtual IP state from the node's latest report.
func (w *watchedNode) recordVIPState(now time.Time) {
	if v := w.report.VIP; v.Address != "" && !v.Usable {
		w.vipUnusableAt = now
	}
}

// hasVIPFault reports whether this is the default map and the node reports that it cannot use the virtual IP.
func (f *facts) hasVIPFault(w *watchedNode) bool {
	return f.id == protocol.DefaultMap && w.report.VIP.Fault != ""
}

// canHoldVIP reports whether this is the default map and the node reports that it could hold the virtual IP. The
// address must match the primary's, if it has one, because clients know no other.
func (f *facts) canHoldVIP(w *watchedNode) bool {
	v := w.report.VIP
	if f.id != protocol.DefaultMap || !v.Usable {
		return false
	}
	return f.primary == nil || cmp.Or(f.primary.report.VIP.Address, v.Address) == v.Address
}

// wouldLackVIP reports whether the map needs a virtual IP that the node cannot hold or does not report on.
func (f *facts) wouldLackVIP(w *watchedNode) bool {
	hasAddress := func(member *watchedNode) bool {
		return f.config.IsMember(member.entry.UUID) && member.report.VIP.Address != ""
	}
	return f.id == protocol.DefaultMap && !f.canHoldVIP(w) && slices.ContainsFunc(f.m.registered, hasAddress)
}

// hasLostVIP reports whether the primary has been serving for vipDelay without being able to use the virtual IP.
func (f *facts) hasLostVIP() bool {
	return !f.noVIPSince.IsZero() && f.now.Sub(f.noVIPSince) >= vipDelay
}

// vipTarget returns the standby to take over from a primary that cannot use the virtual IP, or an error if there is
// none.
func (f *facts) vipTarget() (*watchedNode, error) {
	switch {
	case f.m.reg.Settings.Paused:
		return nil, errPaused
	case f.inDegradedCooldown():
		return nil, errors.New("the primary was replaced less than ten minutes ago for a virtual IP fault, an unreachable port, " +
			"or a full or failed disk: run understudy switchover to skip the wait")
	}
	candidates, err := f.candidates(false)
	for _, w := range candidates {
		recovered := f.now.Sub(w.vipUnusableAt) >= vipDelay
		if f.canHoldVIP(w) && recovered && w.checkPreferred(f.config) == nil {
			return w, nil
		}
	}
	return nil, cmp.Or(err, errors.New("no healthy standby has been able to hold the virtual IP for 3 s"))
}
