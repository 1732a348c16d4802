package invalidation

import (
	"errors"
	"sync/atomic"
)

// ErrForeignSegment reports that a segment's ID now belongs to something else than the expected table.
var ErrForeignSegment = errors.New("the shared memory segment is not the node's")

var errUnsupported = errors.New("shared memory needs 64-bit Linux")

// SharedMemory is a machine's shared memory. [SystemV] implements it. Implementations must be safe for concurrent use.
type SharedMemory interface {
	// Machine returns a string that two processes have in common only if they share their segments and their uptime.
	// Other machines cannot guess it.
	Machine() (string, error)
	// Create returns a new segment of zeros, which exists until its last user detaches it or exits.
	Create() (Segment, error)
	// Attach attaches a segment for reading. It returns [ErrForeignSegment] if the size is not that of a table.
	Attach(id int) (Segment, error)
}

// Segment is an attachment of [TableBytes] of shared memory.
type Segment struct {
	ID     int
	Words  []atomic.Uint64
	Detach func() // Words must not be used afterwards
}

// SystemV is the operating system's [SharedMemory]. Unlike a mapped file, a System V segment needs no directory that both
// sandboxes can see, and cannot be truncated under a reader.
type SystemV struct{}
