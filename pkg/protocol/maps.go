package protocol

import (
	"bytes"
	"cmp"
	"encoding/json"
	"slices"
)

// MaxExact is the largest whole number that every reader of JSON tells from its neighbours: JavaScript
// and jq round larger ones. The id of a new map is not above it. Maps that version 0.1.0 created have
// larger ids, and between processes and on disk these stay numbers, because 0.1.0 reads nothing else.
const MaxExact = 1<<53 - 1

// UnmarshalJSON reads a number, or a string with one, as the client prints ids above [MaxExact].
func (id *MapID) UnmarshalJSON(text []byte) error {
	return json.Unmarshal(bytes.Trim(text, `"`), (*uint64)(id))
}

// SortMaps sorts a list in the order in which maps are shown: the default map, then the others by name.
func SortMaps[T any](list []T, name func(T) string) {
	key := func(of T) string {
		if n := name(of); n != DefaultMapName {
			return n
		}
		return ""
	}
	slices.SortStableFunc(list, func(a, b T) int { return cmp.Compare(key(a), key(b)) })
}
