package replica

import (
	"bufio"
	"context"
	"net"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
)

// maxConcurrentDials is how many of a node's replicas may dial the same peer at a time.
const maxConcurrentDials = 16

// acquireDialSlot blocks until a replica may dial peer, or ctx is done. On success, the caller must call release.
//
// After a restart, all standbys on a node dial their primary. If their TLS handshakes queued there for longer than the
// dial timeout, it would spend its CPU on abandoned ones, and the retries would sustain that congestion collapse.
func (s *Shared) acquireDialSlot(ctx context.Context, peer protocol.UUID) (release func(), err error) {
	s.mu.Lock()
	slots := s.dialSlots[peer]
	if slots == nil {
		slots = make(chan struct{}, maxConcurrentDials)
		s.dialSlots[peer] = slots
	}
	s.mu.Unlock()

	select {
	case slots <- struct{}{}:
		return func() { <-slots }, nil
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// awaitRedial sleeps after a failed dial for 1 ms per other replica on this node, which caps the node at about 1,000
// dials per second. Otherwise hundreds of standbys redialing a dead primary would consume the CPU needed for the
// failover.
func (s *Shared) awaitRedial(ctx context.Context) {
	_ = wake.Sleep(ctx, time.Duration(s.replicas.Load()-1)*time.Millisecond)
}

// writeBufferBytes is the size of the buffer used to coalesce small writes. Copying is cheaper than a system call or an
// encrypted message per piece.
const writeBufferBytes = 64 << 10

// write writes bufs to conn through a pooled buffer and returns their total size.
func (s *Shared) write(conn net.Conn, bufs [][]byte) (n int64, err error) {
	w, ok := s.writers.Get().(*bufio.Writer)
	if !ok {
		w = bufio.NewWriterSize(nil, writeBufferBytes)
	}
	defer func() {
		w.Reset(nil)
		s.writers.Put(w)
	}()
	w.Reset(conn)
	for _, p := range bufs {
		_, _ = w.Write(p) // Flush returns the error.
		n += int64(len(p))
	}
	return n, w.Flush()
}

// keepaliveTimeout is how long the map responsible for a standby's keepalives may be inactive before another map takes
// over.
const keepaliveTimeout = 300 * time.Millisecond

// keepalive identifies the map whose confirms, sent ten times per second, tell one standby that this node is alive.
// Other idle maps can then send far fewer.
type keepalive struct {
	id protocol.MapID
	at time.Time // when the map last renewed its claim
}

// claimKeepalive reports whether the map is responsible for sending keepalives to standby. The first map to call
// acquires the claim, and keeps it as long as it calls again within keepaliveTimeout.
func (s *Shared) claimKeepalive(standby protocol.UUID, id protocol.MapID, now time.Time) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if current := s.keepalives[standby]; current.id != id && now.Sub(current.at) < keepaliveTimeout {
		return false
	}
	s.keepalives[standby] = keepalive{id, now}
	return true
}
