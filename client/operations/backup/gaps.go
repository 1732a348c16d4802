package backup

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// ErrIncomplete indicates a backup that is intact and restorable but has [Gaps].
var ErrIncomplete = errors.New("the backup is incomplete")

// Gaps describes what is or may be missing from a backup.
type Gaps struct {
	Missing []Missing `json:"missing,omitempty"`
	// MaybeStale lists the maps that were read from a replica without confirmation by a primary.
	MaybeStale []string `json:"maybe_stale,omitempty"`
	// SourceNode is the node that supplied the map list, users and settings because no monitor did.
	SourceNode string `json:"source_node,omitempty"`
	// NodeRestarted is set if that node knew only its own replicas and the users. The settings are then the defaults.
	NodeRestarted bool `json:"node_restarted,omitempty"`
	// Restoring is set if that node knew of an unfinished cluster restore.
	Restoring bool `json:"restoring,omitempty"`
}

// Missing is a map that could not be saved.
type Missing struct {
	Map    string   `json:"map"`
	Reason string   `json:"reason"`
	Users  []string `json:"users,omitempty"` // set by Restore: the users whose grant for this map was skipped
}

// maxReasonBytes bounds [Missing.Reason].
const maxReasonBytes = 500

func newMissing(name, reason string) Missing {
	return Missing{Map: name, Reason: protocol.SanitizeLine(reason, maxReasonBytes)}
}

// check returns an error wrapping [ErrIncomplete] if the backup is incomplete.
func (g Gaps) check() error {
	switch n := len(g.Missing); {
	case g.Restoring:
		return fmt.Errorf("%w: it was taken during an unfinished cluster restore", ErrIncomplete)
	case n == 1:
		return fmt.Errorf("%w: missing map %s: %s", ErrIncomplete, g.Missing[0].Map, g.Missing[0].Reason)
	case n > 1:
		return fmt.Errorf("%w: missing map %s and %d more", ErrIncomplete, g.Missing[0].Map, n-1)
	case len(g.MaybeStale) > 0:
		return fmt.Errorf("%w: it may be missing the latest writes to map %.500s", ErrIncomplete, strings.Join(g.MaybeStale, ", "))
	}
	return nil
}

// discard removes a map from the restore because its data in the backup is cut short.
func (r *restore) discard(ctx context.Context, s *stage) error {
	if s == r.visible {
		r.visible = nil
		return s.step(ctx, kv.StepAbort)
	}
	r.hidden = slices.DeleteFunc(r.hidden, func(other *stage) bool { return other == s })
	return r.finishMaps(ctx, wire.EndRestore{Abort: true}, s)
}

// acceptGaps runs after the entire backup has been read. A single-map restore fails if its map is missing. A cluster
// restore skips missing maps and their grants. It does not create them empty, because applications would conclude that
// their keys had been deleted.
func (r *restore) acceptGaps() error {
	for i := range r.file.gaps.Missing {
		m := &r.file.gaps.Missing[i]
		if r.Map != "" && m.Map == r.From {
			return problem.Errorf(problem.NotFound, "the backup is missing map %s: %s. Use another backup", m.Map, m.Reason)
		}
		if r.metadata == nil {
			continue
		}

		for j := range r.metadata.Users {
			u := &r.metadata.Users[j]
			if k := slices.IndexFunc(u.Grants, func(g protocol.NamedGrant) bool { return g.Map == m.Map }); k >= 0 {
				u.Grants = slices.Delete(u.Grants, k, k+1)
				m.Users = append(m.Users, u.Name)
			}
		}
	}
	return nil
}
