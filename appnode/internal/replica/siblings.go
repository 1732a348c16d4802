package replica

import (
	"bufio"
	"context"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/wake"
)

// Siblings are what the replicas of one node share. It is safe for concurrent use.
type Siblings struct {
	changes atomic.Uint64
	// history is the memory that all histories take, in bytes. historyLimit bounds it.
	history      atomic.Int64
	historyLimit int64
	replicas     atomic.Int64
	writers      sync.Pool // of *bufio.Writer

	mu    sync.Mutex
	beats map[protocol.UUID]beat // for each standby of any map
}

// beat is the map that shows a standby ten times a second that this node is up, and when it
// last did.
type beat struct {
	id protocol.MapID
	at time.Time
}

// beatLost is how long that map may be silent before another one takes its place.
const beatLost = 300 * time.Millisecond

// DefaultHistoryBytes bounds the memory for the histories of all maps of a node.
const DefaultHistoryBytes = 256 << 20

// NewSiblings returns the state for the replicas of one node. The histories of their maps take at
// most about historyBytes.
func NewSiblings(historyBytes int64) *Siblings {
	return &Siblings{beats: map[protocol.UUID]beat{}, historyLimit: historyBytes}
}

// tooMuchHistory reports whether a map whose history takes so many bytes has to give some back:
// all take too much, and this one at least its share.
func (s *Siblings) tooMuchHistory(bytes int64) bool {
	all := s.history.Load()
	return all > s.historyLimit && bytes*s.replicas.Load() >= all
}

// deletions returns how many bytes of deletions a map may keep: its share.
func (s *Siblings) deletions() int { return int(store.MaxDeletions / max(1, s.replicas.Load())) }

// Changes counts the changes of the replicas' status. A change that is not urgent, such as a
// new connection, may be missing.
func (s *Siblings) Changes() uint64 { return s.changes.Load() }

// awaitRedial waits after a node has accepted no connection: 1 ms for each other replica here. So all of them together
// dial at most 1,000 times a second. Hundreds of standbys that dial a dead primary would take the CPU from its failover.
func (s *Siblings) awaitRedial(ctx context.Context) {
	_ = wake.Sleep(ctx, time.Duration(s.replicas.Load()-1)*time.Millisecond)
}

// together is how many bytes of small pieces are written at once. A system call costs more than
// their copy, and so does a message of an encrypted connection.
const together = 64 << 10

// write sends pieces to a connection, and returns how many bytes that were.
func (s *Siblings) write(conn net.Conn, pieces [][]byte) (n int64, err error) {
	w, ok := s.writers.Get().(*bufio.Writer)
	if !ok {
		w = bufio.NewWriterSize(nil, together)
	}
	defer func() {
		w.Reset(nil)
		s.writers.Put(w)
	}()
	w.Reset(conn)
	for _, p := range pieces {
		_, _ = w.Write(p) // Flush returns its error
		n += int64(len(p))
	}
	return n, w.Flush()
}

// takeBeat returns true if the map has to show the standby that this node is up.
func (s *Siblings) takeBeat(standby protocol.UUID, id protocol.MapID, now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if has := s.beats[standby]; has.id != id && now.Sub(has.at) < beatLost {
		return false
	}
	s.beats[standby] = beat{id, now}
	return true
}

// mayRest returns true if other maps show all standbys that this node is up.
func (l *primary) mayRest(_ *locked, now time.Time) bool {
	rest := true
	for _, c := range l.streams.conns {
		if l.opts.Siblings.takeBeat(c.uuid, l.opts.Map, now) {
			rest = false
		}
	}
	return rest
}
