package protocol

import (
	"time"

	"understudy.example/pkg/problem"
)

// Epochs and versions never go back. So a wrong number, from a defect or a damaged
// file, would block a map for good: no valid change could exceed it. Numbers that no
// cluster can reach are therefore refused, wherever they come from.

// reachable is above every epoch or version that a cluster can reach by itself: a
// thousand changes a second would take 70 years.
const reachable = 1 << 41

// highest returns the highest epoch, version or event id that is accepted. It rises by
// 1000 a second. An adoption skips 1000 numbers, so after at most two seconds it
// can exceed every number that was accepted before. The result is far below an
// overflow. Below reachable, the clock has no influence.
func highest(now time.Time) uint64 {
	return reachable + uint64(max(0, now.UnixMilli()))
}

// IsPossible reports whether an epoch, a version or an event id can be valid.
func IsPossible[N ~uint64](n N, now time.Time) bool { return uint64(n) <= highest(now) }

// CheckPossible refuses a configuration whose epoch or version cannot be valid.
func (r MapConfig) CheckPossible(now time.Time) error {
	if IsPossible(r.Epoch, now) && IsPossible(r.Version, now) {
		return nil
	}
	return problem.Errorf(problem.BadRequest, "the record of map %d has epoch %d and version %d, which no cluster reaches", r.Map, r.Epoch, r.Version)
}
