package backup

import (
	"context"
	"fmt"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// mapsToRegrant returns the restored maps that have the name of a deleted map for which users still have grants. Grants
// cover maps by ID, so these users would otherwise be locked out. It adds a note for each grant, and removes it from
// r.state.Orphans so that later calls do not repeat the note.
func (r *restore) mapsToRegrant(stages ...*stage) (ids []protocol.MapID) {
	for _, s := range stages {
		users := r.state.Orphans[s.Name]
		if len(users) == 0 {
			continue
		}

		ids = append(ids, s.mapID)
		for _, user := range users {
			r.notes = append(r.notes, fmt.Sprintf("restored the permission of user %s on map %s", user, s.Name))
		}
		delete(r.state.Orphans, s.Name)
	}
	return ids
}

// regrantPermissions grants the users of a deleted map access to the restored, preexisting map of the same name.
func (r *restore) regrantPermissions(ctx context.Context, s *stage) error {
	ids := r.mapsToRegrant(s)
	if len(ids) == 0 {
		return nil
	}
	if err := r.finishMaps(ctx, wire.EndRestore{Regrant: ids}); err != nil {
		return fmt.Errorf("map %s was restored, but users of the deleted map of that name may lack permissions: %w. "+
			"See understudy user list", s.Name, err)
	}
	return nil
}
