package executor

import (
	"sync"
	"time"
)

// maxHiddenStep is the longest step back of the wall clock that a [Clock] waits out. It follows a longer one, as Redis
// does, because time would otherwise stand still for that long, and keys with an absolute expiry would go early.
const maxHiddenStep = time.Second

// Clock gives each program its own microsecond. Scripts name jobs and the entries of rate limiters after TIME, so two
// programs with the same time would overwrite each other's data. It is safe for concurrent use.
//
// It is the wall clock, except that it adds a microsecond whenever that has not advanced. A program takes longer than
// that, so the clock does not run ahead.
type Clock struct {
	mu     sync.Mutex // guards the fields below, which are Unix times in microseconds
	wall   int64      // the latest that the wall clock has shown
	issued int64      // the latest that a program has got
}

// Next returns the time of a program. readWall is called under the mutex, or a delayed caller would look like a step back.
func (c *Clock) Next(readWall func() time.Time) time.Time {
	c.mu.Lock()
	defer c.mu.Unlock()

	now := readWall()
	wall := now.UnixMicro()
	if c.wall-wall > maxHiddenStep.Microseconds() {
		c.wall, c.issued = 0, 0
	}

	c.wall = max(c.wall, wall)
	c.issued = max(c.issued+1, wall)
	return now.Add(time.Duration(c.issued-wall) * time.Microsecond) // This keeps the monotonic reading.
}
