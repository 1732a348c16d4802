package remote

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
	// slowThreshold is the minimum latency that is reported. For faster requests, the latency measured by the replica
	// is close enough.
	slowThreshold = 10 * time.Millisecond
	// reportDelay delays a report so that it covers all requests that were waiting for the same primary.
	reportDelay = 100 * time.Millisecond
	// reportInterval is the minimum interval between reports.
	reportInterval = time.Second
	// closeReportTimeout is the timeout for the final report, sent by [Cluster.Close].
	closeReportTimeout = 250 * time.Millisecond
)

// requestCounts accumulates the failed and slow requests not yet reported to a monitor.
//
// Requests waiting for a primary are buffered in the client, where no server can observe them. Without these reports,
// the web UI would show no errors or added latency during an outage.
type requestCounts struct {
	added wake.Notifier // notified when there is something to report

	mu     sync.Mutex // guards counts
	counts wire.ClientReport
}

// withCounting wraps a map's service to count its requests.
func (c *Cluster) withCounting(id protocol.MapID, s kv.Service) kv.Service {
	return tally.Instrument(s, func(failed uint64, latency time.Duration) { c.CountRequest(id, failed, latency) })
}

// CountRequest records a completed request to a map, as [Map.Service] does. failed is 1 if it failed, and 0 otherwise.
//
// Failures caused by an incorrect password, a missing permission or a deleted map are excluded, because those requests
// fail to reach a primary even though the cluster is healthy.
func (c *Cluster) CountRequest(id protocol.MapID, failed uint64, latency time.Duration) {
	if failed > 0 {
		if route, _ := c.routes.get(id); route.RejectReason != "" {
			return
		}
	}
	c.unreported.add(failed, latency)
}

// add records a completed request. failed is 1 if the request failed and 0 otherwise.
func (r *requestCounts) add(failed uint64, latency time.Duration) {
	if failed == 0 && latency < slowThreshold {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.counts.Failed = min(r.counts.Failed+failed, wire.MaxFailed)
	r.counts.LongestUS = max(r.counts.LongestUS, tally.Microseconds(latency))
	r.added.Notify()
}

// drain returns the counts and resets them.
func (r *requestCounts) drain() wire.ClientReport {
	r.mu.Lock()
	defer r.mu.Unlock()
	counts := r.counts
	r.counts = wire.ClientReport{}
	return counts
}

// runReports sends the counts to the current monitor until ctx is done. Counts accumulate while no monitor is
// connected.
func (c *Cluster) runReports(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-c.unreported.added:
		}
		_ = wake.Sleep(ctx, reportDelay)
		if monitor := c.routes.currentMonitor(); monitor == "" {
			c.unreported.added.Notify() // Retry after the interval.
		} else if counts := c.unreported.drain(); counts != (wire.ClientReport{}) {
			c.sendReport(ctx, responseTimeout, monitor, counts)
		}
		_ = wake.Sleep(ctx, reportInterval)
	}
}

// sendReport sends counts to a monitor. It does not retry, because that could count requests twice.
func (c *Cluster) sendReport(ctx context.Context, timeout time.Duration, monitor string, counts wire.ClientReport) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	path := wire.PathClientReport
	if c.options.IsLibrary {
		path += "?" + wire.QueryLibrary
	}
	_ = web.Call(ctx, c.http, http.MethodPost, monitor, path, counts, new(wire.ClientReport))
}
