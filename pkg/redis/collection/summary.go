package collection

import (
	"errors"
	"fmt"
)

// The types in the [Summary] of a root that cannot be decoded.
const (
	unknownType = "unknown" // a later release has written it
	corruptType = "corrupt"
)

// Summary is what is displayed instead of a root's bytes.
type Summary struct {
	Type   string `json:"type"`   // as Redis's TYPE reports it, or "unknown" or "corrupt"
	Length int    `json:"length"` // in elements, or in bytes for a large string
	Bytes  int64  `json:"-"`      // a large string's length, or otherwise [Collection.Bytes]
}

// Summarize returns the summary of a key's value, or nil if that is neither a collection nor a large string.
func Summarize(key, value string) *Summary {
	decoded, err := Decode(key, value)
	switch {
	case errors.Is(err, ErrVersion):
		return &Summary{Type: unknownType, Bytes: int64(len(value))}
	case err != nil:
		return &Summary{Type: corruptType, Bytes: int64(len(value))}
	case decoded.Collection == nil:
		return nil
	}
	return decoded.Collection.summarize()
}

func (c *Collection) summarize() *Summary {
	if c.kind == TypeString {
		size := LargeString{c}.Size()
		return &Summary{Type: c.kind.String(), Length: size, Bytes: int64(size)}
	}
	return &Summary{Type: c.kind.String(), Length: c.Len(), Bytes: c.Bytes()}
}

// String returns a text such as "(Redis list, length 3)".
func (s *Summary) String() string {
	switch s.Type {
	case unknownType:
		return "(Redis collection of a later release)"
	case corruptType:
		return "(corrupt Redis collection)"
	}
	return fmt.Sprintf("(Redis %s, length %d)", s.Type, s.Length)
}
