package page

import (
	"fmt"
	"slices"
	"strings"
)

// ifFailed says what would happen to the maps of a node if it failed now.
func ifFailed(node string, maps []Map) string {
	var taken, waiting []string
	next, why, copies := "", "", false
	for _, m := range maps {
		copies = copies || slices.Contains(m.InSync, node)
		switch {
		case m.Primary != node || !m.Serving:
		case m.Next != "":
			taken, next = append(taken, m.Name), m.Next
		default:
			waiting, why = append(waiting, m.Name), m.Why
		}
	}
	var text []string
	if len(taken) > 0 {
		if len(taken) > 1 {
			next = "Other nodes"
		}
		text = append(text, next+" would take over "+names(taken)+", and no acknowledged write would be lost.")
	}
	if len(waiting) > 0 {
		text = append(text, "No node would take over "+names(waiting)+", and requests would wait: "+why+".")
	}
	switch {
	case len(text) > 0:
		return strings.Join(text, " ")
	case copies:
		return "It serves no map as the primary. Writes to its copies would wait for a moment, until the primaries go on without it."
	}
	return "No request would wait: it has no copy that is in sync."
}

// names returns the names of some maps, or their number.
func names(maps []string) string {
	if len(maps) == 1 {
		return "map " + maps[0]
	}
	return fmt.Sprintf("%d maps", len(maps))
}
