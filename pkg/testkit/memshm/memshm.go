// Package memshm simulates a machine's shared memory within one process.
//
// The package is for tests. It may import the rest of pkg, except the library.
package memshm

import (
	"fmt"
	"sync"
	"sync/atomic"

	"understudy.example/pkg/transport/invalidation"
)

// Memory implements [invalidation.SharedMemory]. Each value is a machine of its own, and keeps all of its segments. The zero
// value is ready to use.
type Memory struct {
	// Attachments counts those that have not been detached.
	Attachments atomic.Int64

	mu       sync.Mutex // guards segments
	segments [][]atomic.Uint64
}

// Machine implements [invalidation.SharedMemory].
func (m *Memory) Machine() (string, error) { return fmt.Sprintf("%p", m), nil }

// Create implements [invalidation.SharedMemory].
func (m *Memory) Create() (invalidation.Segment, error) {
	m.mu.Lock()
	id := len(m.segments)
	m.segments = append(m.segments, make([]atomic.Uint64, invalidation.TableBytes/8))
	m.mu.Unlock()
	return m.Attach(id)
}

// Attach implements [invalidation.SharedMemory].
func (m *Memory) Attach(id int) (invalidation.Segment, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if id >= len(m.segments) {
		return invalidation.Segment{}, invalidation.ErrForeignSegment
	}

	m.Attachments.Add(1)
	return invalidation.Segment{ID: id, Words: m.segments[id], Detach: func() { m.Attachments.Add(-1) }}, nil
}
