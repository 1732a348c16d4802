package replication

import "time"

// tickPause is the pause between two ticks of a primary that waits for a standby.
const tickPause = 10 * time.Millisecond

// NextTick returns when [Replica.Tick] must be called next if no effect is pending. A
// primary that has waited for a standby for longer than usual ticks every 10 ms.
// Otherwise the next tick is due with the next confirm. A shorter pause would change
// nothing: all limits for waits that begin unnoticed are longer than ConfirmEvery.
func (r *Replica) NextTick() time.Time {
	switch g := r.primary; {
	case g == nil:
		return r.lastTick.Add(restFor)
	case g.isWaiting():
		return r.lastTick.Add(tickPause)
	case g.isResting(r.lastTick) && g.isAnswered():
		return r.lastTick.Add(restFor)
	default:
		next := r.lastTick.Add(r.cfg.SleptAfter / 2)
		if confirm := g.confirmAt.Add(r.cfg.ConfirmEvery); confirm.After(r.lastTick) && confirm.Before(next) {
			return confirm
		}
		return next
	}
}

// isWaiting reports whether a primary waits for something that may soon time out.
func (g *Primary) isWaiting() bool {
	if !g.serving || g.Sealed() || g.request.version == g.record.Version {
		return true
	}
	for u, p := range g.peers {
		inSync := g.record.IsInSync(u)
		switch {
		case inSync && (p.conn == 0 || p.trouble != "" || p.awaited(g, g.lastTick) >= g.cfg.SlowAfter):
			return true
		case !inSync && (p.entering || p.conn != 0 && g.record.MayAdd(u)):
			return true
		}
	}
	return false
}
