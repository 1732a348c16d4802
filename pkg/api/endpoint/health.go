package endpoint

import (
	"context"
	"encoding/json"
	"net/http"
	"sync"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/httpx"
)

const (
	// healthTimeout limits a probe read. The read waits for the backlog of an in-sync standby, so a shorter limit
	// would report a map as unavailable during a burst of writes.
	healthTimeout = protocol.MaxCommitDelay
	// healthCacheTTL is how long a probe's result is cached, measured from the start of the read.
	healthCacheTTL = 100 * time.Millisecond
)

// Health checks whether a map is serving reads. Health checks are unauthenticated, so their rate must not determine the
// load on the map: concurrent callers share one read, and its result is cached briefly. Health is safe for concurrent
// use.
type Health struct {
	// Also, if set before the first check, is a further condition that is checked after a successful read. It is never
	// called concurrently.
	Also func() error

	read func(ctx context.Context) error

	mu   sync.Mutex   // guards last
	last *healthProbe // the latest read; nil before the first
}

// healthProbe is a single read shared by any number of callers.
type healthProbe struct {
	start time.Time
	done  chan struct{} // closed when err is set
	err   error
}

// newHealth returns a Health that calls read, which must return promptly once its context is done.
func newHealth(read func(ctx context.Context) error) *Health { return &Health{read: read} }

// NewMapHealth returns a Health that performs a linearizable read of map id through s.
func NewMapHealth(s kv.Service, id protocol.MapID) *Health {
	return newHealth(func(ctx context.Context) error {
		res, err := s.Range(ctx, &kv.RangeRequest{Map: id, Key: "\x00", Uncounted: true}) // any key will do
		if err == nil {
			res.Close()
		}
		return err
	})
}

// Err returns nil if the map is serving reads. It blocks for about three seconds at most. The read runs with the
// process's permissions because health checks carry no credentials.
func (h *Health) Err() error {
	probe, isNew := h.join()
	if isNew {
		ctx, cancel := context.WithTimeout(access.WithPeer(context.Background(), access.Peer{}), healthTimeout)
		defer cancel()
		probe.err = h.read(ctx)
		if probe.err == nil && h.Also != nil {
			probe.err = h.Also()
		}
		close(probe.done)
	}
	<-probe.done
	return probe.err
}

// join returns the in-flight or cached probe. If there is none, it returns a new one with isNew set, and the caller
// must perform the read and close done.
func (h *Health) join() (probe *healthProbe, isNew bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if probe := h.last; probe != nil {
		select {
		case <-probe.done:
			if time.Since(probe.start) < healthCacheTTL {
				return probe, false
			}
		default:
			return probe, false
		}
	}
	h.last = &healthProbe{start: time.Now(), done: make(chan struct{})}
	return h.last, true
}

// healthResponse is the body of GET /health, in etcd's format.
type healthResponse struct {
	Health string `json:"health"` // "true" or "false"
	Reason string `json:"reason"`
}

// ServeHTTP serves an etcd-compatible GET /health. With ?serializable=true, which etcd provides for liveness probes, it
// always reports healthy. The failure reason is withheld from unauthenticated clients.
func (h *Health) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	status, out := http.StatusOK, healthResponse{Health: "true"}
	if r.URL.Query().Get("serializable") != "true" {
		if err := h.Err(); err != nil {
			status, out.Health = http.StatusServiceUnavailable, "false"
			if !access.IsUnauthenticated(r.Context()) {
				out.Reason = err.Error()
			}
		}
	}
	body, _ := json.Marshal(out) // cannot fail
	httpx.WriteJSON(w, status, body)
}
