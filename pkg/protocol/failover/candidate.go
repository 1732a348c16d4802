package failover

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/protocol"
)

// candidates returns the replicas that can be promoted now, the best first, or a sentence
// that says why there are none. A candidate is in sync, was heard within the last expiry,
// has a healthy disk, and is not closed. The primary is one only if that is asked for: it
// can begin the next epoch after a restart.
func (s *facts) candidates(includePrimary bool) (ready []*watchedNode, whyNone string) {
	var awaited []string
	for _, u := range s.rec.InSync {
		w := s.byUUID(u)
		isOld := u == s.rec.Primary.UUID && !includePrimary
		if isOld && w != nil && !w.down {
			continue
		}
		if why := s.whyNotPromotable(u, w); why != "" || isOld {
			awaited = append(awaited, why)
			continue
		}
		ready = append(ready, w)
	}
	switch {
	case len(ready) > 0:
		slices.SortFunc(ready, func(a, b *watchedNode) int {
			x, y := s.rank(a), s.rank(b)
			return cmp.Or(
				slices.Compare(x[:], y[:]),
				-a.report.Map(s.id).Position.Compare(b.report.Map(s.id).Position),
				strings.Compare(a.name, b.name),
			)
		})
		return ready, ""
	case len(awaited) == 0:
		return nil, "no other replica is in sync: only " + s.reg.NameOf(s.rec.Primary.UUID) + " holds every acknowledged write"
	}
	return nil, "no replica that holds every acknowledged write can take over now: " + strings.Join(awaited, "; ")
}

// sameMoment is how much earlier than the monitor a standby may notice that its primary is
// gone. It then sends a heartbeat.
const sameMoment = 20 * time.Millisecond

// rank returns what speaks against a candidate, the most important first.
func (s *facts) rank(w *watchedNode) [6]int {
	p := s.primary
	// The registry accepts a leaving replica only if there is no other.
	leaving := s.rec.IsLeaving(w.entry.UUID) || w.entry.Maintenance || w.entry.Removed
	return [...]int{
		count(w.report.Disk.Full), // it can answer only reads
		max(2*count(leaving), count(w.report.Stopping)),
		count(w == p), // it has restarted, and a standby has the map in memory
		count(p != nil && p.down && w.heard.Before(p.suspectedAt.Add(-sameMoment))), // it may have failed together with the primary
		-w.entry.Priority,
		s.load[w.entry.UUID].Primaries,
	}
}

// count returns 1 if a condition holds, and else 0.
func count(holds bool) int {
	if holds {
		return 1
	}
	return 0
}

// switchoverTarget returns the replica for a planned change of the primary, or says why
// there is none. Unlike a failover, a switchover never chooses a replica that is
// stopping, leaving or out of disk space.
func (s *facts) switchoverTarget() (*watchedNode, string) {
	ready, why := s.candidates(false)
	if why == "" {
		why = ready[0].whyLastChoice(s.rec)
	}
	if why != "" {
		return nil, why
	}
	return ready[0], ""
}

// whyNotPromotable returns why an in-sync replica cannot be promoted, and what to do
// about it; "" if it can.
func (s *facts) whyNotPromotable(u protocol.UUID, w *watchedNode) string {
	if why := s.whyNotUsable(u, w); why != "" || !s.rec.IsInSync(u) {
		return why
	}
	return w.whyWrongCopy(s.rec)
}

// whyNotUsable is whyNotPromotable without the check for an older copy of the data
// directory.
func (s *facts) whyNotUsable(u protocol.UUID, w *watchedNode) string {
	if w == nil {
		return s.reg.NameOf(u) + " has an empty data directory in place of the one that was in sync: bring the old one back"
	}
	// A follower is in sync only until a member takes over from it. Until then it may have the only copy.
	if why := w.whyUnhealthy(s.id, s.now); why != "" || w.entry.Priority != 0 || w.entry.Follower {
		return why
	}
	return w.name + " has priority 0, so it is never promoted"
}
