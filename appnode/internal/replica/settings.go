package replica

import (
	"sync/atomic"
	"time"

	"understudy.example/pkg/protocol"
)

// settings holds the cluster settings relevant to a replica. It is safe for concurrent reads.
type settings struct {
	requestTimeoutNanos atomic.Int64
	minInSync           atomic.Int64
	chained             atomic.Bool
	offersDisabled      atomic.Bool
}

func newSettings() *settings {
	s := &settings{}
	s.set(protocol.DefaultSettings())
	return s
}

// set stores new settings and reports whether the topology changed.
func (s *settings) set(next protocol.Settings) (topologyChanged bool) {
	s.requestTimeoutNanos.Store(int64(time.Duration(next.RequestTimeout)))
	s.minInSync.Store(int64(next.MinReplicas))
	s.offersDisabled.Store(next.OffersDisabled)
	chained := next.Topology == protocol.Chain
	return s.chained.Swap(chained) != chained
}

// requestTimeout returns request-timeout, which limits how long a request may wait for the writer, a commit or a
// read-index round.
func (s *settings) requestTimeout() time.Duration { return time.Duration(s.requestTimeoutNanos.Load()) }

// minReplicas returns the number of in-sync replicas required for a write.
func (s *settings) minReplicas() int { return int(s.minInSync.Load()) }
