// Package grants builds the grants of test users.
//
// The package is for tests. It may import the rest of pkg, except the library.
package grants

import (
	"fmt"

	"understudy.example/pkg/protocol"
)

// AllMaps returns a single grant for all maps.
func AllMaps(permission protocol.Permission) []protocol.Grant {
	return []protocol.Grant{{Permission: permission, Map: protocol.AllMaps}}
}

// OneMap returns a single grant for the map with the given ID, under an arbitrary name.
func OneMap(permission protocol.Permission, id protocol.MapID) []protocol.Grant {
	return []protocol.Grant{{Permission: permission, Map: fmt.Sprintf("map%d", id), MapID: id}}
}
