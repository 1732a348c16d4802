package failover

import "time"

// NextTick returns when [Monitor.Tick] must be called next if no event comes before. A
// time in the past means at once. It is always early enough that an idle monitor does
// not take itself for suspended.
func (m *Monitor) NextTick() time.Time {
	if m.tickDue {
		return m.lastTick
	}
	// A heartbeat postpones this time. So on an idle cluster the monitor wakes only for
	// heartbeats.
	d := deadline{after: m.lastTick, at: m.lastRun.Add(m.cfg.SleptAfter * 3 / 5)}
	if m.reg.Cluster == "" {
		return d.at
	}
	m.upkeep.addTo(&d)
	d.from(m.learningSince, time.Duration(m.reg.Settings.HeartbeatExpiry))
	d.from(m.firstHeard, m.cfg.BirthWait)
	d.from(m.handedOverAt, yieldWithin)
	d.from(m.handedOverAt, m.cfg.YieldAgain)
	for _, w := range m.registered {
		w.addTo(&d)
	}
	for id, g := range m.allMaps {
		g.addTo(&d, m.cfg)
		d.from(m.reg.Maps[id].Relieved, relieveAgain)
	}
	if len(m.reg.Maps) > 1 {
		d.from(m.changedAt, m.cfg.BalanceAfter)
	}
	for _, s := range m.refused {
		d.from(s.heard, refusedFreshFor+1)
	}
	return d.at
}

// addTo adds the times at which a decision about the node may change.
func (w *watchedNode) addTo(d *deadline) {
	expiry := w.expiry()
	heard := later(w.heard, w.m.learningSince)
	d.from(w.heard, expiry+1) // the expiry must be exceeded
	d.from(heard, expiry+1)
	d.from(w.fullSince, w.m.fullAfter())
	d.from(w.ailedAt, w.m.recoveredAfter())
	d.from(w.stalledAt, relieveAgain)
	if w.down {
		d.from(later(w.missing, w.m.began), time.Duration(w.m.reg.Settings.ReplaceAfter))
		d.from(w.forgetAt, w.m.cfg.ProposeAgain)
	}
	switch s := w.suspicion; {
	case s == nil:
		d.until(w.askNext())
		d.until(w.cutOffFrom())
	case s.sent < w.m.reg.Settings.Retries:
		d.until(s.next)
	}
}

// addTo adds the times at which a decision about the map may change.
func (g *watchedMap) addTo(d *deadline, cfg Config) {
	d.from(g.proposed, cfg.ProposeAgain)
	d.from(g.since.notServing, cfg.TakeOver)
	d.from(g.since.behind, cfg.ProposeAgain)
	d.until(g.retry.until)
	if g.unrecorded != nil {
		d.from(g.unrecorded.Serving, answerWait)
	}
	if g.plan != nil {
		d.until(g.plan.until)
	}
}

// deadline collects times, and keeps the earliest one after the last tick.
type deadline struct{ after, at time.Time }

func (d *deadline) until(t time.Time) {
	if t.After(d.after) && t.Before(d.at) {
		d.at = t
	}
}

func (d *deadline) from(t time.Time, wait time.Duration) {
	if !t.IsZero() && wait > 0 {
		d.until(t.Add(wait))
	}
}

// Awake notes that the process is running. It must be called before any other event is
// handled. If the process was suspended, missing heartbeats say nothing about the
// nodes.
func (m *Monitor) Awake(now time.Time) {
	if slept := now.Sub(m.lastRun); slept > m.cfg.SleptAfter {
		m.log(LogWarn, "", "monitor was suspended, waiting for heartbeats before judging any node", slept.String())
		m.learn("was suspended for "+slept.Round(time.Millisecond).String(), slept, now)
		for _, w := range m.nodes {
			if s := w.suspicion; s != nil && s.closed {
				// A pause of this monitor does not explain a closed port. Only the probes begin anew.
				w.suspicion = &suspicion{since: s.since, interval: s.interval, next: now, closed: true}
			} else {
				w.suspicion = nil
			}
		}
		m.tickDue = true
	}
	m.lastRun = now
}

// TickDue reports whether an event since the last tick may change a decision. The next
// tick is then due at once. A heartbeat without news is no such event.
func (m *Monitor) TickDue() bool { return m.tickDue }
