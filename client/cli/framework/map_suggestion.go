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
func (s Session) SuggestMap(ctx context.Context, name string) {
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
	defaultHasKeys := slices.ContainsFunc(maps, func(m wire.MapStatus) bool { return m.Name == protocol.DefaultMapName })
	if defaultHasKeys || len(maps) == 0 {
		return
	}

	largest := slices.MaxFunc(maps, func(a, b wire.MapStatus) int { return cmp.Compare(a.Size.Keys, b.Size.Keys) })
	s.Notify(fmt.Sprintf("map default is empty, but map %[1]s has keys: to use it, add --map %[1]s", largest.Name))
}
