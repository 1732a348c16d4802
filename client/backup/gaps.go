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

// ErrIncomplete marks the error for a backup that is intact and can be restored, but has [Gaps].
var ErrIncomplete = errors.New("the backup is incomplete")

// Gaps is what a backup lacks, or may lack.
type Gaps struct {
	Missing []Missing `json:"missing,omitempty"`
	// MayBeOld names the maps that were read from a copy which no primary has confirmed.
	MayBeOld []string `json:"may_be_old,omitempty"`
	// ByNode names the node that has listed the maps, users and settings, because no monitor did.
	ByNode string `json:"by_node,omitempty"`
	// Restarted means that this node knew only its own copies and the users. The settings are the defaults.
	Restarted bool `json:"restarted,omitempty"`
	// Restoring means that this node knew of a restore of the cluster that was not finished.
	Restoring bool `json:"restoring,omitempty"`
}

// Missing is a map that could not be saved.
type Missing struct {
	Map    string   `json:"map"`
	Reason string   `json:"reason"`
	Users  []string `json:"users,omitempty"` // after a restore: the users of this map, which were left out
}

// maxReasonBytes bounds [Missing.Reason].
const maxReasonBytes = 500

func newMissing(name, reason string) Missing {
	return Missing{Map: name, Reason: protocol.Line(reason, maxReasonBytes)}
}

// check returns an error with [ErrIncomplete] if the backup is incomplete. Without a monitor an old copy is no error:
// no primary can take over then, so that copy is the best that the backup can get.
func (g Gaps) check() error {
	switch n := len(g.Missing); {
	case g.Restoring:
		return fmt.Errorf("%w: it was taken during an unfinished cluster restore", ErrIncomplete)
	case n == 1:
		return fmt.Errorf("%w: missing map %s: %s", ErrIncomplete, g.Missing[0].Map, g.Missing[0].Reason)
	case n > 1:
		return fmt.Errorf("%w: missing map %s and %d more", ErrIncomplete, g.Missing[0].Map, n-1)
	case len(g.MayBeOld) > 0 && g.ByNode == "":
		return fmt.Errorf("%w: it may be missing the latest writes to map %.500s", ErrIncomplete, strings.Join(g.MayBeOld, ", "))
	}
	return nil
}

// discard takes a map out of a restore, because it breaks off in the backup.
func (r *restore) discard(ctx context.Context, s *stage) error {
	if s == r.visible {
		r.visible = nil
		return s.step(ctx, kv.StepAbort)
	}
	r.hidden = slices.DeleteFunc(r.hidden, func(other *stage) bool { return other == s })
	return r.endMaps(ctx, wire.EndRestore{Abort: true}, s)
}

// acceptGaps is called when the whole backup is read. It fails if the one map to restore is missing. A restore of the
// cluster goes on without the missing maps and their users. It does not create such a map, because applications
// would take its keys for deleted.
func (r *restore) acceptGaps() error {
	for i := range r.file.gaps.Missing {
		m := &r.file.gaps.Missing[i]
		if r.Map != "" && m.Map == r.From {
			return problem.Errorf(problem.NotFound, "the backup is missing map %s: %s. Use another backup", m.Map, m.Reason)
		}
		if r.saved == nil {
			continue
		}
		r.saved.Users = slices.DeleteFunc(r.saved.Users, func(u protocol.SavedUser) bool {
			if u.Map == m.Map {
				m.Users = append(m.Users, u.Name)
			}
			return u.Map == m.Map
		})
	}
	return nil
}
