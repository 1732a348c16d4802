package registry

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// Two copies of a data directory have the same uuid: directories are copied to other
// machines and restored from backups. So an in-sync replica is the directory at the
// address where it was added. It must also have everything that was known to be
// committed before it started. One case is not detected: an older copy at the same
// address, if no monitor had learned of the newer commits.

// Misplaced explains why a replica in sync cannot be promoted at its present address,
// and what to do.
func (n NodeEntry) Misplaced(r protocol.MapConfig) string {
	return fmt.Sprintf("%s runs at %s, and its copy that was in sync at %s: start it there; or, if its data directory was moved and no other machine has it any more, confirm that with client -moved %s",
		n.Name, n.Address, cmp.Or(r.Addresses[n.UUID], "an unknown address"), n.Name)
}

// apply stores the new address of a replica in sync, after an operator has confirmed
// that its data directory was moved.
func (c Move) apply(g Registry, at time.Time) (Registry, error) {
	before, from := g, ""
	if c.Register != nil {
		from = g.Nodes[c.Node].Address
		next, err := c.Register.apply(g, at)
		if err != nil {
			return before, err
		}
		g = next
	}
	n, ok := g.Nodes[c.Node]
	if !ok || n.UUID != c.UUID || n.Boot != c.Boot {
		return before, problem.Errorf(problem.StaleVersion, "boot %s of %s is not the one that is registered: look again", c.Boot, c.Node)
	}
	for _, id := range slices.Sorted(maps.Keys(g.Maps)) {
		if r := g.Maps[id]; r.IsInSync(c.UUID) && r.Addresses[c.UUID] != n.Address {
			r = r.Clone()
			from = r.Addresses[c.UUID]
			r.Addresses[c.UUID] = n.Address
			g = g.withMap(id, r)
		}
	}
	if from == "" {
		return before, problem.Errorf(problem.StaleVersion, "%s is not in sync at another address: there is nothing to record", c.Node)
	}
	return g.note(HistoryEvent{
		Kind: "moved", Node: c.Node,
		Detail: fmt.Sprintf("the data directory of %s was moved from %s to %s, confirmed by %s", c.Node, from, n.Address, cmp.Or(c.By, "an operator")),
	}, at), nil
}

// apply stores what is known to be committed, with a new stamp. It does not change the
// version of any map, so it does not make other requests stale.
func (c Observe) apply(g Registry) Registry {
	g.Committed = HigherOf(g.Committed, c.Committed)
	g.Stamps = g.Stamps.with(c.Stamp)
	return g
}

// HigherOf returns the higher position of each map.
func HigherOf(a, b map[protocol.MapID]protocol.Position) map[protocol.MapID]protocol.Position {
	out := maps.Clone(a)
	for id, p := range b {
		if p.Compare(out[id]) > 0 {
			if out == nil {
				out = map[protocol.MapID]protocol.Position{}
			}
			out[id] = p
		}
	}
	return out
}
