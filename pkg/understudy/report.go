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
	// slowThreshold is the shortest duration of a request that is reported. For faster requests, the time that the
	// replica measures is close enough.
	slowThreshold = 10 * time.Millisecond
	// reportDelay is the wait before a report, so that it includes all requests that waited for the same primary.
	reportDelay = 100 * time.Millisecond
	// reportInterval is the least time between two reports.
	reportInterval = time.Second
	// closeReportTimeout bounds the last report, which [Client.Close] sends.
	closeReportTimeout = 250 * time.Millisecond
)

// requestCounts counts the failed and slow requests that have not been reported to a monitor yet.
//
// A request that waits for a primary waits inside this library, where no server sees it. Without the reports,
// the cluster's page would show no failure and no delay during an outage.
type requestCounts struct {
	added wake.Notifier // rings when there is something to report

	mu     sync.Mutex // guards counts
	counts wire.Waited
}

// withCounting wraps the service of a map so that its requests are counted. It leaves out failures that are due
// to a wrong password, a missing right or a dropped map. Those requests find no primary, but the cluster is
// healthy.
func (c *clusterClient) withCounting(id protocol.MapID, s kv.Service) kv.Service {
	return tally.Observed(s, func(failed uint64, took time.Duration) {
		if failed > 0 {
			if route, _ := c.routes.get(id); route.Refused != "" {
				return
			}
		}
		c.unreported.add(failed, took)
	})
}

// add counts a request that has ended. failed is 1 if it failed, and otherwise 0.
func (r *requestCounts) add(failed uint64, took time.Duration) {
	if failed == 0 && took < slowThreshold {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.counts.Failed = min(r.counts.Failed+failed, wire.MaxFailed)
	r.counts.LongestUS = max(r.counts.LongestUS, tally.Microseconds(took))
	r.added.Notify()
}

// take returns the counts and resets them.
func (r *requestCounts) take() wire.Waited {
	r.mu.Lock()
	defer r.mu.Unlock()
	counts := r.counts
	r.counts = wire.Waited{}
	return counts
}

// runReports sends the counts to the current monitor until ctx ends. While no monitor answers, it keeps them.
func (c *clusterClient) runReports(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-c.unreported.added:
		}
		_ = wake.Sleep(ctx, reportDelay)
		if monitor := c.routes.currentMonitor(); monitor == "" {
			c.unreported.added.Notify() // Try again after the interval.
		} else if counts := c.unreported.take(); counts != (wire.Waited{}) {
			c.sendReport(ctx, responseTimeout, monitor, counts)
		}
		_ = wake.Sleep(ctx, reportInterval)
	}
}

// sendReport sends counts to a monitor. It does not try again after an error: the requests could be counted twice.
func (c *clusterClient) sendReport(ctx context.Context, timeout time.Duration, monitor string, counts wire.Waited) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	_ = web.Call(ctx, c.http, http.MethodPost, monitor, wire.PathWaited, counts, new(wire.Waited))
}
