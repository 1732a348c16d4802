package failover

import (
	"fmt"
	"time"
)

// Needed returns why a node in maintenance cannot be switched off yet, and what to do
// about it; "" if it can. passing means that the reason will go away by itself in a
// moment.
func (m *Monitor) Needed(node string, now time.Time) (why string, passing bool) {
	w := m.nodes[node]
	if w == nil || !w.entry.Maintenance {
		return "", false
	}
	for _, id := range sortedKeys(m.reg.Maps) {
		s := m.facts(id, now)
		if !s.rec.IsInSync(w.entry.UUID) {
			if least := m.reg.Settings.MinCopies; s.rec.IsMember(w.entry.UUID) && len(s.rec.InSync) < least {
				return fmt.Sprintf("all writes are refused without it, since min_copies is %d", least), false
			}
			continue
		}
		_, noHeir := s.switchoverTarget()
		switch {
		case len(s.rec.InSync) == 1:
			return node + " holds the only copy of every acknowledged write: bring another node in sync first, which -status shows", false
		case w != s.primary && s.cause != "":
			return m.reg.NameOf(s.rec.Primary.UUID) + " cannot serve, and " + node + " may have to take over: bring " + m.reg.NameOf(s.rec.Primary.UUID) + " back first", false
		case w == s.primary && noHeir != "":
			return node + " is the primary, and no other node can take over: " + noHeir, false
		}
		why, passing = node+" is still in sync: -status shows when it is not", true
	}
	return why, passing
}
