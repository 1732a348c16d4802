package failover

import (
	"time"

	"understudy.example/pkg/protocol"
)

// followerProbe is how long to wait for a follower's answer to a probe. An encrypted connection
// and a request take four round trips.
const followerProbe = 2 * time.Second

// isFollower reports whether the node is a follower, or waits until it can be registered as one.
func (w *watchedNode) isFollower() bool { return w.entry.Follower || w.report.Follower }

// expiry returns how long the node may be silent before it is suspected.
func (w *watchedNode) expiry() time.Duration {
	d := time.Duration(w.m.reg.Settings.HeartbeatExpiry)
	if w.isFollower() {
		return max(d, protocol.FollowerSilence)
	}
	return d
}

// probeDeadline returns how long to wait for the answer to a probe.
func (w *watchedNode) probeDeadline() time.Duration {
	if w.isFollower() || w.claim != nil && w.claim.report.Follower {
		return followerProbe
	}
	return ProbeDeadline
}
