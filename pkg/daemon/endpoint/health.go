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
	"understudy.example/pkg/transport/web"
)

const (
	// healthTimeout bounds a read. It is longer than a failover takes, and shorter than load balancers wait.
	healthTimeout = time.Second
	// healthCacheTime is how long the result of a read is reused, counted from the beginning of the read.
	healthCacheTime = 100 * time.Millisecond
)

// Health checks whether a map answers reads now. Probes need no login, so their number must not decide the load on
// the map. All concurrent callers therefore share one read, and its result is reused for a moment. The methods may
// be called concurrently.
type Health struct {
	read func(ctx context.Context) error

	mu   sync.Mutex   // guards last
	last *healthProbe // the newest read; nil before the first
}

// healthProbe is one read, which any number of callers wait for.
type healthProbe struct {
	start time.Time
	done  chan struct{} // closed when err is set
	err   error
}

// newHealth returns a check that calls read. read must return soon after its context has ended.
func newHealth(read func(ctx context.Context) error) *Health { return &Health{read: read} }

// HealthOf returns a check that makes a linearizable read of a map through s.
func HealthOf(s kv.Service, id protocol.MapID) *Health {
	return newHealth(func(ctx context.Context) error {
		res, err := s.Range(ctx, &kv.RangeRequest{Map: id, Key: "\x00", Node: kv.Uncounted}) // any key will do
		if err == nil {
			res.Close()
		}
		return err
	})
}

// Err returns nil if the map answers reads now. It takes a second at most. The read has the rights of this process
// and not those of the caller, because probes have no password.
func (h *Health) Err() error {
	a, isNew := h.join()
	if isNew {
		ctx, cancel := context.WithTimeout(access.WithPeer(context.Background(), access.Peer{}), healthTimeout)
		defer cancel()
		a.err = h.read(ctx)
		close(a.done)
	}
	<-a.done
	return a.err
}

// join returns the attempt that is under way or still fresh. If there is none, it returns a new one, and isNew is
// true. The caller must then make the read, and close done.
func (h *Health) join() (a *healthProbe, isNew bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if a := h.last; a != nil {
		select {
		case <-a.done:
			if time.Since(a.start) < healthCacheTime {
				return a, false
			}
		default:
			return a, false
		}
	}
	h.last = &healthProbe{start: time.Now(), done: make(chan struct{})}
	return h.last, true
}

// healthResponse is the body of GET /health, in etcd's form.
type healthResponse struct {
	Health string `json:"health"` // "true" or "false"
	Reason string `json:"reason"`
}

// ServeHTTP answers GET /health as etcd does. With ?serializable=true the answer is always "healthy": etcd has that
// parameter for probes that restart a process. An unauthenticated client does not get the reason of a failure.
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
	text, _ := json.Marshal(out) // it never fails
	web.WriteJSON(w, status, text)
}
