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
	// healthFresh is how long the result of a read is used again.
	healthFresh = 100 * time.Millisecond
)

// Health tells whether linearizable reads are answered now. It reads on behalf of all who ask: at most one read is under way, however many probes arrive.
// Its methods may be called concurrently.
type Health struct {
	read func(ctx context.Context) error

	mu   sync.Mutex // guards last
	last *attempt   // nil: there was none
}

// attempt is one read.
type attempt struct {
	began time.Time
	over  chan struct{} // closed when err is set
	err   error
}

// newHealth returns a check that calls read. It must return soon after its context has ended.
func newHealth(read func(ctx context.Context) error) *Health { return &Health{read: read} }

// HealthOf returns a check that reads a map.
func HealthOf(s kv.Service, id protocol.MapID) *Health {
	return newHealth(func(ctx context.Context) error {
		res, err := s.Range(ctx, &kv.RangeRequest{Map: id, Key: "\x00", Node: kv.Uncounted}) // any key will do
		if err == nil {
			res.Close()
		}
		return err
	})
}

// Err returns nil if reads are answered now. It takes a second at most. The read is one of this
// process, and not of the client that asks: probes have no password.
func (c *Health) Err() error {
	a, mine := c.join()
	if mine {
		ctx, cancel := context.WithTimeout(access.WithPeer(context.Background(), access.Peer{}), healthTimeout)
		defer cancel()
		a.err = c.read(ctx)
		close(a.over)
	}
	<-a.over
	return a.err
}

// join returns the newest attempt. If it is mine, the caller must carry it out.
func (c *Health) join() (a *attempt, mine bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if a := c.last; a != nil {
		select {
		case <-a.over:
			if time.Since(a.began) < healthFresh {
				return a, false
			}
		default:
			return a, false
		}
	}
	c.last = &attempt{began: time.Now(), over: make(chan struct{})}
	return c.last, true
}

// healthAnswer is that of etcd.
type healthAnswer struct {
	Health string `json:"health"` // true or false
	Reason string `json:"reason"`
}

// ServeHTTP answers GET /health as etcd does. With ?serializable=true, which etcd has for probes
// that restart a process, it is healthy while it runs.
func (c *Health) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	status, out := http.StatusOK, healthAnswer{Health: "true"}
	if r.URL.Query().Get("serializable") != "true" {
		if err := c.Err(); err != nil {
			status, out.Health = http.StatusServiceUnavailable, "false"
			if !access.IsStranger(r.Context()) {
				out.Reason = err.Error()
			}
		}
	}
	text, _ := json.Marshal(out) // it never fails
	web.WriteJSON(w, status, text)
}
