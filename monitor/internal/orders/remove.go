package orders

import (
	"context"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/protocol/failover"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/wire"
)

// remove removes a node from the cluster. The rules replace it in its maps by a spare, if there is
// one, and delete its entry after it has stopped.
func remove(ctx context.Context, o *order) (any, error) {
	var alone []string // maps without a spare for the node
	member := false
	_, err := o.propose(ctx, func(m *failover.Monitor, now time.Time) (registry.Command, error) {
		reg := o.Registry.State()
		for id, rec := range reg.Maps {
			if rec.IsMember(reg.Nodes[o.name].UUID) {
				member = true
				if len(m.Spares(id, now)) == 0 {
					alone = append(alone, rec.Name)
				}
			}
		}
		return registry.Command{Remove: &registry.Remove{Node: o.name, By: o.by}}, m.MayRemove(o.name, now)
	})
	if err != nil {
		return nil, err
	}
	next := "stop it, and it is forgotten: with an empty data directory it may join again"
	switch {
	case len(alone) > 0:
		slices.Sort(alone)
		next = "no spare takes its place in map " + strings.Join(alone, ", map ") + "; " + next
	case member:
		next = "a spare takes its place in each of its maps, and " + o.name + " leaves as soon as the new copies are in sync; " + next
	}
	return wire.Removed{Node: o.name, Why: next}, nil
}
