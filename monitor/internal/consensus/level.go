package consensus

import (
	"context"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// raiseLevel turns on the features that all monitors and nodes know, if this monitor leads.
func (p *Membership) raiseLevel(ctx context.Context) {
	if !p.Store.Leader() || p.Store.State().Level == p.Program.Level {
		return
	}
	end, err := p.lockChange(ctx) // so that no older monitor is admitted meanwhile
	if err != nil {
		return
	}
	defer end()
	state := p.Store.State()
	next := state.NextLevel(p.commonLevel())
	if next == state.Level {
		return
	}
	if _, err := p.Store.Apply(ctx, registry.Command{RaiseLevel: next}); err != nil {
		p.Log.Warn().Err(err).Msg("feature level not raised") // the next round tries again
		return
	}
	p.Log.Info().Uint32("feature_level", uint32(next)).Msg("feature level raised")
}

// commonLevel returns the highest level that all monitors know; 0 if one has not answered in the last
// round.
func (p *Membership) commonLevel() protocol.Level {
	level, heard := p.Program.Level, p.answers()
	for _, o := range p.others() {
		a := heard[o.name]
		if a.err != nil || a.self.ID != o.id {
			return 0
		}
		level = min(level, a.self.Program.Level)
	}
	return level
}
