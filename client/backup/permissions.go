package backup

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// permissionsFor maps each user whose permission refers to a deleted map to the ID of the restored map of the same
// name. Permissions refer to maps by ID, so these users would otherwise be locked out. It adds a note for each of them
// and for each user whose map name is unknown, and removes both kinds from r.state.Orphans so that later calls do not
// repeat the notes.
func (r *restore) permissionsFor(stages ...*stage) map[string]protocol.MapID {
	permissions := map[string]protocol.MapID{}
	for _, user := range slices.Sorted(maps.Keys(r.state.Orphans)) {
		name := r.deletedMapName(user)
		note := fmt.Sprintf("user %[1]s has a permission on a deleted map whose name is unknown: "+
			"grant access with understudy user add %[1]s --can PERMISSION --map NAME", user)
		if i := slices.IndexFunc(stages, func(s *stage) bool { return s.Name == name }); i >= 0 {
			permissions[user] = stages[i].mapID
			note = fmt.Sprintf("restored the permission of user %s on map %s", user, name)
		} else if name != "" {
			continue
		}
		r.notes = append(r.notes, note)
		delete(r.state.Orphans, user)
	}
	return permissions
}

// deletedMapName returns the name of the user's deleted map, or "". The backup is consulted only if the monitors no
// longer know the name, because the user may have been reassigned since the backup.
func (r *restore) deletedMapName(user string) string {
	if name := r.state.Orphans[user]; name != "" || r.file.Cluster == nil {
		return name
	}
	for _, u := range r.file.Cluster.Users {
		if u.Name == user {
			return u.Map
		}
	}
	return ""
}

// regrantPermissions grants the users of a deleted map access to the restored, preexisting map of the same name.
func (r *restore) regrantPermissions(ctx context.Context, s *stage) error {
	permissions := r.permissionsFor(s)
	if len(permissions) == 0 {
		return nil
	}
	if err := r.finishMaps(ctx, wire.EndRestore{Permissions: permissions}); err != nil {
		return fmt.Errorf("map %s was restored, but users of the deleted map of that name may lack permissions: %w. "+
			"See understudy user list", s.Name, err)
	}
	return nil
}
