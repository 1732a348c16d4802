package framework

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// SuggestionTimeout bounds the lookup for a suggestion. It is short because the command already has its result.
const SuggestionTimeout = 200 * time.Millisecond

// SuggestMap is called when a command has found no key in the map name. If the user named no map, and the default map is
// empty, it suggests the readable map with the most keys. It prints nothing if the lookup fails.
func (s Session) SuggestMap(ctx context.Context, name string) { s.suggestMap(ctx, name, false) }

// suggestMap implements [Session.SuggestMap]. If the command has failed, it suggests another map even if the default map
// has keys.
func (s Session) suggestMap(ctx context.Context, name string, hasFailed bool) {
	if name != "" {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, SuggestionTimeout)
	defer cancel()
	maps, err := s.Monitors.Quiet().Maps(ctx)
	if err != nil {
		return
	}

	maps = slices.DeleteFunc(maps, func(m wire.MapStatus) bool { return m.Size.Keys == 0 || m.Hidden })
	isDefault := func(m wire.MapStatus) bool { return m.Name == protocol.DefaultMapName }
	defaultHasKeys := slices.ContainsFunc(maps, isDefault)
	others := slices.DeleteFunc(maps, isDefault)
	if len(others) == 0 {
		return
	}

	largest := slices.MaxFunc(others, func(a, b wire.MapStatus) int { return cmp.Compare(a.Size.Keys, b.Size.Keys) })
	switch {
	case !defaultHasKeys:
		s.Notify(fmt.Sprintf("map default is empty, but map %[1]s has keys: to use it, add --map %[1]s", largest.Name))
	case hasFailed:
		s.Notify(fmt.Sprintf("searched only map default; map %[1]s is a separate set of keys: to use it, add --map %[1]s",
			largest.Name))
	}
}
