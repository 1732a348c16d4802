package protocol

import (
	"slices"
	"time"
)

// A follower is a node that copies every map, and is kept out of the in-sync sets for good. So no
// write waits for it, and it can be far away. Only an operator can make it a primary.

const (
	// FollowerLevel is the feature level that followers need.
	FollowerLevel Level = 1
	// MaxFollowers bounds the followers of a cluster. Each primary sends all records to each of them.
	MaxFollowers = 4
	// FollowerSilence is how long a connection to a follower may be silent. Its link may be slow or
	// lose packets, and a longer wait costs no client anything.
	FollowerSilence = 10 * time.Second
)

// IsFollower reports whether u is the replica of a follower.
func (r MapConfig) IsFollower(u UUID) bool { return slices.Contains(r.Followers, u) }

// WantsCopy reports whether u is to have a copy of the map.
func (r MapConfig) WantsCopy(u UUID) bool { return r.IsMember(u) || r.IsInSync(u) || r.IsFollower(u) }
