package server

import (
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
)

// The tests that use package redistest are external, because it imports this package.

const (
	CallBytes         = callBytes
	MaxLoginBytes     = maxLoginBytes
	FreeInputBytes    = freeInputBytes
	BulkInputBytes    = bulkInputBytes
	StalledReaderTime = stalledReaderTime
)

var (
	ErrTransactionTooLarge = errTransactionTooLarge
	ErrStalledInput        = errStalledInput
)

// MemoryUsed returns the bytes of commands and buffers, excluding any overdraft.
func (s *Server) MemoryUsed() int64 {
	s.commandMemory.mu.Lock()
	defer s.commandMemory.mu.Unlock()
	return s.commandMemory.used + s.buffers.used.Load()
}

// ExhaustCommandMemory takes all memory for commands, and the overdraft, until release is called.
func (s *Server) ExhaustCommandMemory(t *testing.T) (release func()) {
	memory := &s.commandMemory
	var charge commandCharge
	require.True(t, memory.tryGrow(&commandClaim{charge: &charge, total: memory.limit}))
	require.True(t, memory.tryGrow(&commandClaim{charge: &charge, total: memory.limit + 1}))
	return func() { memory.shrink(&charge, 0) }
}

func (s *Server) CommandLimit() int64          { return s.commandMemory.limit }
func (s *Server) BufferLimit() int64           { return s.buffers.limit }
func (s *Server) SetBufferLimit(bytes int64)   { s.buffers.limit = bytes }
func (s *Server) BuffersUsed() int64           { return s.buffers.used.Load() }
func (s *Server) BuffersAreFull() bool         { return s.buffers.isFull() }
func (s *Server) BufferWaiters() *atomic.Int64 { return &s.buffers.waiters }

// TracedBytes returns the memory of the commands that MONITOR has yet to show.
func (s *Server) TracedBytes() int64 { return s.feed.tracedBytes.Load() }

const MaxDrains = maxDrains
