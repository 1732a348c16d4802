package backup

import (
	"cmp"
	"context"
	"fmt"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

// dryRun performs the checks after open that change nothing, reads the backup, and returns what would be restored. It
// cannot ask the monitors whether they would accept [Force], because that request already admits replacement nodes.
func (r *restore) dryRun(ctx context.Context) (Result, error) {
	if r.Force == nil {
		if err := r.checkTarget(ctx); err != nil {
			return Result{}, err
		}
	}

	var maps []Map
	err := r.file.forEachMap(func(m mapLine, entries keySource) error {
		name := cmp.Or(r.Map, m.Map)
		if (r.Map != "" && m.Map != r.From) || name == wire.ProgressMap {
			return skipKeys(m, entries)
		}
		if err := m.checkRestorable(); err != nil {
			return err
		}

		restored, err := r.countRestorable(name, entries)
		if err != nil {
			return ignoreMissing(err)
		}
		isWritten, err := r.previewTarget(ctx, name)
		if isWritten {
			maps = append(maps, restored)
		}
		return err
	})
	if err != nil {
		return Result{}, err
	}
	if err := r.acceptGaps(); err != nil {
		return Result{}, err
	}

	out := newResult(r.metadata)
	out.Maps, out.Notes, out.Gaps, out.DryRun = maps, r.notes, r.file.gaps, true
	out.noteExpiredKeys()
	return out, nil
}

// countRestorable returns the summary that restoring entries would have.
func (r *restore) countRestorable(name string, entries keySource) (Map, error) {
	var omitted caches
	m := Map{Name: name}
	err := m.countInternal(omitted.omit(entries))(func(e entry) error {
		if e.hasExpired(r.IgnoreAge) {
			m.SkippedExpired++
		} else {
			m.Keys++
		}
		return nil
	})
	m.OmittedCaches = omitted.databases()
	return m, err
}

// previewTarget reports whether a map would be written, and notes what would happen to its live keys.
func (r *restore) previewTarget(ctx context.Context, name string) (isWritten bool, _ error) {
	id, exists := r.existing[name]
	switch {
	case !exists:
		return true, nil
	case r.isLost(name) || r.wasAbandoned(name):
		r.notes = append(r.notes, "map "+name+" is lost: its writes since the backup would be discarded")
		return true, nil
	case r.Force != nil && !r.Replace:
		r.notes = append(r.notes, "map "+name+" is not lost and would be left unchanged")
		return false, nil
	}

	primary, release := r.Primary(id)
	defer release()
	live, _, err := readPages(ctx, primary.Range, kv.RangeRequest{Map: id, Limit: 1})
	switch {
	case err != nil:
		return false, fmt.Errorf("map %s: %w", name, err)
	case r.wasRestored(name, live.Revision):
		r.notes = append(r.notes, "map "+name+" was restored by an earlier run and would be left unchanged")
		return false, nil
	case r.Replace:
		r.notes = append(r.notes, fmt.Sprintf("the live keys of map %s would move to a new map: %d", name, live.Count))
	case live.Count > 0:
		return false, problem.Errorf(problem.StaleVersion,
			"map %s is not empty: add --replace, unless it has only the initial keys of a profile", name)
	}
	return true, nil
}
