package replica

import (
	"sync"
	"sync/atomic"

	"understudy.example/appnode/evaluator"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/sys/version"
	"understudy.example/pkg/transport/wire"
)

// Shared holds the state shared by all replicas on a node. It is safe for concurrent use.
type Shared struct {
	changes       atomic.Uint64 // see Changes
	memory        memoryTable
	recent        recordPool
	replicas      atomic.Int64 // number of open replicas
	tables        atomic.Int64 // number of their invalidation tables
	offers        *evaluator.Node
	costlyCallers costlyCallers
	writers       sync.Pool // of *bufio.Writer

	readSlots, writeSlot *quota.CPUSlots // see admission.go
	scrubSlot            chan struct{}   // held by the replica that is verifying its journal
	rewriteSlot          chan struct{}   // held by the replica that is rewriting its journal
	loadSlot             chan struct{}   // held by the replica that is loading a large state; see restart.go

	mu         sync.Mutex                      // guards the fields below
	dialSlots  map[protocol.UUID]chan struct{} // keyed by peer; see acquireDialSlot
	keepalives map[protocol.UUID]keepalive     // keyed by standby, across all maps
}

// NewShared returns the shared state for a node with the given memory limits.
func NewShared(limits wire.MemoryLimits) *Shared {
	s := &Shared{
		keepalives:  map[protocol.UUID]keepalive{},
		dialSlots:   map[protocol.UUID]chan struct{}{},
		scrubSlot:   make(chan struct{}, 1),
		rewriteSlot: make(chan struct{}, 1),
		loadSlot:    make(chan struct{}, 1),
	}
	s.offers = evaluator.NewNode(evaluator.Options{Release: version.Build(), Memory: limits.Total})
	s.costlyCallers = newCostlyCallers()
	s.readSlots, s.writeSlot = quota.NewCPUSlots(readSlots()), quota.NewCPUSlots(1)
	s.memory.local.limits, s.memory.peers = limits, map[protocol.UUID]*nodeMemory{}
	s.recent.limit, s.recent.replicas = limits.Buffers, &s.replicas
	return s
}

// Changes returns a counter that increases whenever a replica's status changes. It may miss non-urgent changes, such as
// a new connection.
func (s *Shared) Changes() uint64 { return s.changes.Load() }
