package store

import (
	"math"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
)

// restoreSpan is how many revisions the keys of a restore can have. In epoch e they begin above e × Leap and take
// half a leap, so a forced takeover in any later epoch continues above them.
const restoreSpan = RevisionBump / 2

// stage collects the keys of a restore, hidden from clients, until one record swaps them with the keys of the map.
// After the swap it may hold the former keys, until the client has saved them. A stage is immutable, so views can
// share it: each step makes a new one. See section 6 of pkg/kv/DESIGN.md.
type stage struct {
	kv.Stage
	content
	backupRevision kv.Revision
	lastStepTime   int64 // in the map's time; the primary discards a stage that is idle for long
}

// Stage describes the stage, and returns its memory in bytes and the map's time at its last step. All results are
// zero if there is no stage.
func (s *state) Stage() (_ kv.Stage, bytes, lastStepTime int64) {
	if s.stage == nil {
		return kv.Stage{}, 0, 0
	}
	return s.stage.Stage, s.stage.bytes, s.stage.lastStepTime
}

// parseStep returns the step of a restore that is the only operation of a resolved transaction. It returns an error
// if the step is not possible in state s. limit bounds the bytes of the stage, unless it is 0.
func parseStep(s *state, t *kv.Txn, limit int64) (*kv.Restore, error) {
	ops, _ := takenBranch(t)
	r, err := kv.ParseRestore(ops[0].Value)
	if err != nil {
		return nil, err
	}
	return r, checkRestore(s, r, limit)
}

func checkRestore(s *state, r *kv.Restore, limit int64) error {
	switch {
	case r.Step != kv.StepBegin && (s.stage == nil || s.stage.ID != r.ID):
		return problem.Errorf(problem.StaleVersion,
			"staged keys were discarded: another restore has started, or this one was idle for a day")
	case r.Step != kv.StepRelease && s.stage != nil && s.stage.Swapped:
		return problem.Errorf(problem.StaleVersion,
			"an unfinished restore replaced the map's keys but has not saved the previous ones: rerun it with --replace")
	}
	switch r.Step {
	case kv.StepBegin:
		return checkSwap(s, r, epochRevision(s.position.Epoch))
	case kv.StepAdd:
		return s.stage.checkAdd(r.Entries, limit)
	case kv.StepSwap:
		return checkSwap(s, r, s.stage.Revision-restoreSpan)
	case kv.StepAbort, kv.StepRelease:
	}
	return nil
}

// checkSwap returns an error unless the keys of the map may be replaced by keys with revisions above floor. Revisions
// must not go back, and keys that clients have written are replaced only if the step asks for it.
func checkSwap(s *state, r *kv.Restore, floor kv.Revision) error {
	if latest := max(s.revision, r.Revision); latest > floor {
		return problem.Errorf(problem.StaleVersion,
			"restore cannot continue above revision %s because of a forced failover or another restore: rerun it",
			latest)
	}
	if !r.Replace && s.hasWrittenKeys() {
		return problem.Errorf(problem.StaleVersion, "map is not empty: add --replace, which saves the existing keys in another map")
	}
	return nil
}

// hasWrittenKeys reports whether the map has other keys or values than the initial ones of its profile.
func (s *state) hasWrittenKeys() (written bool) {
	s.tree.Scan(func(p *packed) bool {
		e := p.unpack()
		written = !s.profile.isInitial(e.Key, e.Value)
		return !written
	})
	return written
}

// IsBlank reports whether the map has begun without keys after an override, and was neither written nor restored
// since. The profile may have taken one revision.
func (s *state) IsBlank() bool {
	return len(s.forks) > 0 && s.revision <= s.forks[len(s.forks)-1].resume+1 && !s.hasWrittenKeys()
}

// checkAdd returns an error unless the entries are valid, follow those of the stage in order, and fit the limits.
func (s *stage) checkAdd(all []kv.BackupEntry, limit int64) error {
	last, bytes, granted := s.lastKey(), s.bytes, map[kv.LeaseID]bool{}
	for i := range all {
		e := &all[i]
		if err := e.Check(s.backupRevision); err != nil {
			return err
		}
		if e.Version > math.MaxInt64 { // further writes must not overflow it to 0, which marks a deletion
			return problem.Errorf(problem.BadRequest,
				"key %s has out-of-range version %d", kv.Quote(e.Key), e.Version)
		}
		if e.Key <= last {
			return problem.Errorf(problem.BadRequest,
				"key %s comes after key %s: restored keys must be sorted", kv.Quote(e.Key), kv.Quote(last))
		}
		if _, exists := s.leases.get(e.Lease); !exists && e.Lease != 0 {
			granted[e.Lease] = true
		}
		last, bytes = e.Key, bytes+sizeOf(&e.Entry)
	}
	switch {
	case limit > 0 && bytes > limit:
		return problem.Errorf(problem.OutOfMemory,
			"restored keys exceed the map size limit of %d bytes: raise --max-bytes on the nodes", limit)
	case s.leases.len()+len(granted) > MaxLeases:
		return problem.Errorf(problem.OutOfMemory,
			"restored keys exceed the limit of %d leases per map", MaxLeases)
	}
	return nil
}

// lastKey returns the highest key, or "".
func (s *stage) lastKey() string {
	if p, ok := s.tree.Max(); ok {
		return p.key()
	}
	return ""
}

// add appends an entry with a key above all others. The stage must not be shared yet.
func (s *stage) add(entry *kv.BackupEntry) {
	s.tree.Load(pack(&entry.Entry))
	s.bytes += sizeOf(&entry.Entry)
	if _, exists := s.leases.get(entry.Lease); !exists && entry.Lease != 0 {
		s.leases.set(entry.Lease, lease{ttl: entry.TTL, perKey: true})
	}
	s.leases.move(entry.Key, 0, entry.Lease)
}

// restore executes a step that checkRestore has accepted.
func (e *executor) restore(step *kv.Restore) {
	switch step.Step {
	case kv.StepBegin:
		e.stage = &stage{
			Stage:          kv.Stage{ID: step.ID, Revision: epochRevision(e.position.Epoch) + restoreSpan},
			content:        content{tree: newEntries()},
			backupRevision: step.Revision,
			lastStepTime:   e.now,
		}
	case kv.StepAdd:
		next := &stage{
			Stage:          e.stage.Stage,
			content:        e.stage.copy(),
			backupRevision: e.stage.backupRevision,
			lastStepTime:   e.now,
		}
		for _, entry := range step.Entries {
			// A key keeps its distance from the map's revision, plus one. No key may have the revision of the swap,
			// because a watch can begin with that revision, and the history has no event for it.
			entry.Mod = next.Revision - 1 - min(next.backupRevision-entry.Mod, restoreSpan-2)
			next.add(&entry)
			e.meter.Pace(changeSteps + sizeSteps(entry.Size()))
		}
		e.stage = next
	case kv.StepSwap:
		previous := &stage{
			Stage:        kv.Stage{ID: step.ID, Revision: e.revision, Swapped: true},
			content:      e.content,
			lastStepTime: e.now,
		}
		e.content, e.revision = e.stage.copy(), e.stage.Revision
		if seq := e.grantSeq(); seq != 0 { // The swap is the grant of the restored leases.
			e.meter.Pace(changeSteps * int64(e.leases.len()))
			e.leases.changeAll(func(l *lease) { l.grantSeq = seq })
		}
		e.stage = nil
		if step.Replace {
			e.stage = previous
		}
		e.replacedBytes += previous.bytes
		e.history.reset(e.revision)
		e.restored, e.swapped = e.revision, true
	case kv.StepAbort, kv.StepRelease:
		e.stage = nil
	}
}

// page fills out with a page of the stage. A nil stage has no entries.
func (s *stage) page(r *kv.RangeRequest, out *kv.RangeResult, meter *Meter) {
	out.Details = new(kv.Details)
	if s != nil {
		fillPage(out, r, treeReader{s.tree}, meter)
		out.Count = count(s.tree, r.Key, r.End)
		out.Details = &kv.Details{TTLs: s.leases.ttls(out.Entries), Stage: s.Stage}
	}
}
