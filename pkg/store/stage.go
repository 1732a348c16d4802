package store

import (
	"math"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// span is how many revisions the keys of a restore can have. Those of a restore in epoch e follow
// e × Leap, so a forced takeover in any later epoch goes on above them.
const span = Leap / 2

// stage has the keys of a restore until they replace those of the map, and then the former keys of
// the map. It is immutable: each step makes another one, so views share it.
type stage struct {
	kv.Stage
	content
	saved kv.Revision // of the backup
	used  int64       // the map's time at the last step
}

// Stage describes the stage, and returns its memory in bytes and the map's time at its last step.
func (s *state) Stage() (_ kv.Stage, bytes, used int64) {
	if s.stage == nil {
		return kv.Stage{}, 0, 0
	}
	return s.stage.Stage, s.stage.bytes, s.stage.used
}

// checkedStep returns the step of a restore that a resolved transaction has, and an error unless it fits
// the state. limit bounds the bytes of the stage; 0: nothing does.
func checkedStep(s *state, t *kv.Txn, limit int64) (*kv.Restore, error) {
	ops, _ := taken(t)
	r, err := kv.ParseRestore(ops[0].Value)
	if err != nil {
		return nil, err
	}
	return r, checkRestore(s, r, limit)
}

func checkRestore(s *state, r *kv.Restore, limit int64) error {
	switch {
	case r.Step != kv.StepBegin && (s.stage == nil || s.stage.ID != r.ID):
		return problem.Errorf(problem.StaleVersion, "the map has discarded the keys of this restore: another one has begun, or this one was idle for a day")
	case r.Step != kv.StepRelease && s.stage != nil && s.stage.Swapped:
		return problem.Errorf(problem.StaleVersion, "a restore has replaced the keys of the map, and has not saved the former ones yet: repeat it with -replace")
	}
	switch r.Step {
	case kv.StepBegin:
		return checkSwap(s, r, epochRevision(s.position.Epoch))
	case kv.StepAdd:
		return s.stage.checkAdd(r.Entries, limit)
	case kv.StepSwap:
		return checkSwap(s, r, s.stage.Revision-span)
	case kv.StepAbort, kv.StepRelease:
	}
	return nil
}

// checkSwap returns an error unless the map can be replaced by keys with revisions above floor.
func checkSwap(s *state, r *kv.Restore, floor kv.Revision) error {
	if newest := max(s.revision, r.Revision); newest > floor {
		return problem.Errorf(problem.StaleVersion, "this restore cannot go on above revision %s, because of a forced takeover or another restore: repeat it", newest)
	}
	written := false
	s.tree.Scan(func(p *packed) bool {
		e := p.unpack()
		written = !s.profile.isInitial(e.Key, e.Value)
		return !written
	})
	if written && !r.Replace {
		return problem.Errorf(problem.StaleVersion, "the map has keys: add -replace, which keeps them in another map")
	}
	return nil
}

func (g *stage) checkAdd(all []kv.Saved, limit int64) error {
	last, bytes, granted := g.last(), g.bytes, map[kv.LeaseID]bool{}
	for i := range all {
		e := &all[i]
		if err := e.Check(g.saved); err != nil {
			return err
		}
		if e.Version > math.MaxInt64 { // further writes must not make it 0
			return problem.Errorf(problem.BadRequest, "key %s has version %d, which no key reaches", kv.Quote(e.Key), e.Version)
		}
		if e.Key <= last {
			return problem.Errorf(problem.BadRequest, "key %s comes after key %s: a restore adds keys in their order", kv.Quote(e.Key), kv.Quote(last))
		}
		if _, there := g.leases.get(e.Lease); !there && e.Lease != 0 {
			granted[e.Lease] = true
		}
		last, bytes = e.Key, bytes+sizeOf(&e.Entry)
	}
	switch {
	case limit > 0 && bytes > limit:
		return problem.Errorf(problem.OutOfMemory, "the keys take more than the limit of %d bytes for a map: raise -max-bytes of the nodes", limit)
	case g.leases.len()+len(granted) > MaxLeases:
		return problem.Errorf(problem.OutOfMemory, "the keys have more than the %d leases that are possible in a map", MaxLeases)
	}
	return nil
}

// last returns the highest key, or "".
func (g *stage) last() string {
	if p, ok := g.tree.Max(); ok {
		return p.key()
	}
	return ""
}

// add adds an entry after all others, to a stage that is not shared yet.
func (g *stage) add(e *kv.Saved) {
	g.tree.Load(pack(&e.Entry))
	g.bytes += sizeOf(&e.Entry)
	if _, there := g.leases.get(e.Lease); !there && e.Lease != 0 {
		g.leases.grant(e.Lease, lease{ttl: e.TTL, single: true})
	}
	g.leases.move(e.Key, 0, e.Lease)
}

// restore carries out a step that checkRestore has accepted.
func (r *runner) restore(step *kv.Restore) {
	switch step.Step {
	case kv.StepBegin:
		r.stage = &stage{kv.Stage{ID: step.ID, Revision: epochRevision(r.position.Epoch) + span}, content{tree: newEntries()}, step.Revision, r.now}
	case kv.StepAdd:
		next := &stage{r.stage.Stage, r.stage.copy(), r.stage.saved, r.now}
		for _, e := range step.Entries {
			// No key has the revision of the swap: a watch can begin with that one, and the history has no event for it.
			e.Mod = next.Revision - 1 - min(next.saved-e.Mod, span-2)
			next.add(&e)
		}
		r.stage = next
	case kv.StepSwap:
		former := &stage{Stage: kv.Stage{ID: step.ID, Revision: r.revision, Swapped: true}, content: r.content, used: r.now}
		r.content, r.revision, r.stage = r.stage.copy(), r.stage.Revision, nil
		if step.Replace {
			r.stage = former
		}
		r.replaced += former.bytes
		r.past.reset(r.revision)
		r.restored, r.swapped = r.revision, true
	case kv.StepAbort, kv.StepRelease:
		r.stage = nil
	}
}

// page returns a page of the stage, which may be nil.
func (g *stage) page(r *kv.RangeRequest, out *kv.RangeResult) *kv.RangeResult {
	if out.Details = new(kv.Details); g != nil {
		fillPage(out, r, present{g.tree})
		out.Count, out.Details = count(g.tree, r.Key, r.End), &kv.Details{TTLs: g.leases.times(out.Entries), Stage: g.Stage}
	}
	return out
}
