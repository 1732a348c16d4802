package understudy

import (
	"context"
	"net/http"
	"sync"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/tally"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

const (
	// slow is the least time of a request that is reported. For shorter ones, the time that the replica
	// has measured is close enough.
	slow = 10 * time.Millisecond
	// reportAfter lets the other requests end that have waited for the same primary.
	reportAfter = 100 * time.Millisecond
	reportPause = time.Second
	// lastReport bounds the report of [Client.Close].
	lastReport = 250 * time.Millisecond
)

// waited has the failed and slow requests that no monitor knows of yet. Without it, the cluster's page
// would show no failure and no wait while no primary answers this client.
type waited struct {
	news wake.Bell

	mu   sync.Mutex // guards seen
	seen wire.Waited
}

// observed counts the requests to a map. A wrong password, a missing right and a dropped map are no
// failures of the cluster, although their requests find no primary.
func (c *connection) observed(id protocol.MapID, s kv.Service) kv.Service {
	return tally.Observed(s, func(failed uint64, took time.Duration) {
		if failed > 0 {
			if view, _ := c.views.of(id); view.Refused != "" {
				return
			}
		}
		c.waited.add(failed, took)
	})
}

// add counts a request.
func (w *waited) add(failed uint64, took time.Duration) {
	if failed == 0 && took < slow {
		return
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	w.seen = wire.Waited{Failed: min(w.seen.Failed+failed, wire.MaxFailed), LongestUS: max(w.seen.LongestUS, tally.Microseconds(took))}
	w.news.Ring()
}

func (w *waited) take() wire.Waited {
	w.mu.Lock()
	defer w.mu.Unlock()
	seen := w.seen
	w.seen = wire.Waited{}
	return seen
}

// report tells the monitor that this client follows, until ctx ends. While there is none, the counts
// are kept.
func (c *connection) report(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-c.waited.news:
		}
		_ = wake.Sleep(ctx, reportAfter)
		if monitor := c.views.followed(); monitor == "" {
			c.waited.news.Ring()
		} else if seen := c.waited.take(); seen != (wire.Waited{}) {
			c.post(ctx, answerTimeout, monitor, seen)
		}
		_ = wake.Sleep(ctx, reportPause)
	}
}

// post sends a report. It is not repeated: it could count twice, and version 0.1.0 refuses it.
func (c *connection) post(ctx context.Context, within time.Duration, monitor string, seen wire.Waited) {
	ctx, cancel := context.WithTimeout(ctx, within)
	defer cancel()
	_ = web.Call(ctx, c.http, http.MethodPost, monitor, wire.PathWaited, seen, new(wire.Waited))
}
