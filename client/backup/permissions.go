package backup

import (
	"context"
	"fmt"
	"maps"
	"slices"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// permissionsFor returns the users whose right is for a dropped map with the name of one of the stages, each with the id of
// the restored map. A right names the id of its map, so without this the user would be locked out. It adds a note for
// each of them, and for each user whose map has no known name. It removes all these users from r.state.Orphans, so that
// a later call does not repeat a note.
func (r *restore) permissionsFor(stages ...*stage) map[string]protocol.MapID {
	permissions := map[string]protocol.MapID{}
	for _, user := range slices.Sorted(maps.Keys(r.state.Orphans)) {
		name := r.formerMapOf(user)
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

// formerMapOf returns the name of the dropped map of a user, or "". The backup counts only if the monitors have
// forgotten that name, because the user may have got another map since the backup.
func (r *restore) formerMapOf(user string) string {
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

// regrantPermissions gives a restored map that existed before to the users of a dropped map with its name.
func (r *restore) regrantPermissions(ctx context.Context, s *stage) error {
	permissions := r.permissionsFor(s)
	if len(permissions) == 0 {
		return nil
	}
	if err := r.endMaps(ctx, wire.EndRestore{Permissions: permissions}); err != nil {
		return fmt.Errorf("map %s was restored, but users of the deleted map of that name may lack permissions: %w. "+
			"See understudy user list", s.Name, err)
	}
	return nil
}
