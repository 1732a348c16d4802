package executor

import (
	"math"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/collection"
)

// Version identifies the stored state of a key. The revision is not enough, because a touch changes only the deadline.
type Version struct {
	Revision kv.Revision // 0 if the key is missing
	Deadline kv.Instant
}

// VersionChanged replaces the version of a watched key that is known to have changed. No stored key has it.
var VersionChanged = Version{Revision: math.MaxUint64}

// Observation is what a program's result may depend on.
type Observation struct {
	Exists    bool
	IsPartial bool // the key exists, and nothing else is known
	Version   Version
}

// Contradicts reports whether the key has changed between two observations.
func (o Observation) Contradicts(other Observation) bool {
	return o.Exists != other.Exists || (!o.IsPartial && !other.IsPartial && o.Version != other.Version)
}

// Stored is a key as a [Source] has read it.
type Stored struct {
	Observation
	Value     collection.Value
	Encoded   string // the value as the map stores it, or empty if it is not known
	DecodeErr error
	TTL       int64 // milliseconds, or 0 for a permanent key
	Expires   bool  // if TTL is 0 nevertheless, it has not been read yet

	Origin     Origin
	WasTTLUsed bool // a command has asked for the expiry
}

// Origin holds flags in which a [Source] notes how it has read a key. The executor ignores them.
type Origin uint8

// NewStored returns the state of a key that exists. expiry is zero for a permanent one.
func NewStored(key string, entry *kv.Entry, expiry kv.Expiry) Stored {
	s := Stored{Exists: true, Version: Version{entry.Mod, expiry.Deadline}}
	s.Encoded = entry.Value
	s.Value, s.DecodeErr = collection.Decode(key, entry.Value)
	if expiry.Deadline != 0 {
		s.Expires = true
		s.TTL = max(1, expiry.Remaining().Milliseconds())
	}
	return s
}
