package failover

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
)

// The virtual address follows the primary of the default map. A primary may be unable to use it: it lacks the rights,
// or the cable to the clients' network is pulled, while heartbeats and records go over another one. Then the map is
// served, but no client of the address gets an answer.
//
// Each node reports whether it could hold the address. The monitor uses that in two ways:
//   - A primary that has been unable for vipDelay hands over to a standby that has been able for as long. The
//     primary still works, so this is a switchover. It counts as a relief, and there is one per degradedCooldown.
//     Otherwise a fault that shows only at the holder would move the map back and forth.
//   - Wherever the monitor chooses a node for the default map, it prefers one that can hold the address.
//
// Only what a node says about its own machine counts. A standby that gets no answer at the address may be at fault
// itself, and a handover would then take the address from all clients. A node that says nothing neither loses the map
// nor gets it by a handover. See "The virtual address" in ../DESIGN.md.

// vipDelay is how long a primary must have been unable to use the virtual address, and a standby able to. A switch
// that restarts takes the carrier from both nodes, and they notice its loss and its return at different times.
const vipDelay = 3 * time.Second

// noteVIP remembers what the node's newest report says about the virtual address.
func (w *watchedNode) noteVIP(now time.Time) {
	if v := w.report.VIP; v.Address != "" && !v.Usable {
		w.vipUnusableAt = now
	}
}

// hasVIPFault reports whether this is the default map, and the node says that it cannot use the virtual address.
func (f *facts) hasVIPFault(w *watchedNode) bool {
	return f.id == protocol.DefaultMap && w.report.VIP.Fault != ""
}

// canHoldVIP reports whether this is the default map, and the node says that it could hold the virtual address. If
// the primary has one, it must be the same: clients know no other.
func (f *facts) canHoldVIP(w *watchedNode) bool {
	v := w.report.VIP
	if f.id != protocol.DefaultMap || !v.Usable {
		return false
	}
	return f.primary == nil || cmp.Or(f.primary.report.VIP.Address, v.Address) == v.Address
}

// wouldLackVIP reports whether the map needs a virtual address that the node cannot hold, or says nothing about.
func (f *facts) wouldLackVIP(w *watchedNode) bool {
	hasAddress := func(member *watchedNode) bool {
		return f.config.IsMember(member.entry.UUID) && member.report.VIP.Address != ""
	}
	return f.id == protocol.DefaultMap && !f.canHoldVIP(w) && slices.ContainsFunc(f.m.registered, hasAddress)
}

// hasLostVIP reports whether the primary has served for vipDelay without being able to use the virtual address.
func (f *facts) hasLostVIP() bool {
	return !f.noVIPSince.IsZero() && f.now.Sub(f.noVIPSince) >= vipDelay
}

// vipTarget returns the standby that takes over from a primary without the virtual address, or why there is none.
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
