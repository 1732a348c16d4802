package replication

import "time"

// A primary sends a confirm ten times a second, so that its standbys see that its node is
// up, and it sees that they are. With many maps that would be most of what idle nodes do. So
// it is enough that one map does it for each standby. The others rest while nobody reads or
// writes: they send one confirm each restFor. A read or write ends the rest at once, so it
// never waits longer for a dead standby than otherwise.
const (
	restAfter = 5 * time.Second
	restFor   = time.Second
)

// SetRest sets whether a primary may rest: another map shows every standby that this node
// is up.
func (g *Primary) SetRest(may bool) {
	if g != nil {
		g.mayRest = may
	}
}

// Rouse ends the rest before a read or write. If it returns true, [Replica.NextTick] has
// changed.
func (g *Primary) Rouse(now time.Time) bool {
	if g == nil {
		return false
	}
	rested := g.isResting(now)
	g.usedAt = now
	return rested
}

func (g *Primary) isResting(now time.Time) bool {
	return g.mayRest && now.Sub(g.usedAt) >= restAfter
}

// isAnswered reports whether every standby has answered the last confirm.
func (g *Primary) isAnswered() bool {
	for _, p := range g.peers {
		if !p.confirmSince.IsZero() {
			return false
		}
	}
	return true
}
