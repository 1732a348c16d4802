package server

import (
	"sync/atomic"
	"time"

	"understudy.example/pkg/transport/wire"
)

// latencies counts requests for the status. It is safe for concurrent use.
type latencies [len(wire.Latencies{})]atomic.Uint64

// count counts a request that a replica answers now. After an error it may be sent again, so its
// sender counts it if it fails.
func (n *node) count(began time.Time, err error) {
	if err == nil {
		took := time.Since(began)
		n.requests[wire.LatencyOf(took)].Add(1)
		n.waits.Add(0, took)
	}
}

func (l *latencies) read() (out wire.Latencies) {
	for i := range l {
		out[i] = l[i].Load()
	}
	return out
}
