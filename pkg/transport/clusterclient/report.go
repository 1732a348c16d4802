package clusterclient

import (
	"context"
	"net/http"
	"sync"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/requeststats"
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
	// reportHedgeDelay is how long the preferred monitor has to accept a report before all other addresses receive it.
	reportHedgeDelay = 250 * time.Millisecond
	// maxReportAttempts bounds the attempts to deliver a report, because a client may be able to reach only nodes.
	maxReportAttempts = 30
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
	return requeststats.Instrument(s, func(failed uint64, latency time.Duration) { c.CountRequest(id, failed, latency) })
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
	r.counts.LongestUS = max(r.counts.LongestUS, requeststats.Microseconds(latency))
	r.added.Notify()
}

// peek returns the counts without resetting them.
func (r *requestCounts) peek() wire.ClientReport {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.counts
}

// drain returns the counts and resets them.
func (r *requestCounts) drain() wire.ClientReport {
	r.mu.Lock()
	defer r.mu.Unlock()
	counts := r.counts
	r.counts = wire.ClientReport{}
	return counts
}

// runReports sends the counts to a monitor until ctx is done. Counts accumulate while no monitor accepts them. After
// [maxReportAttempts], they wait for the next failed or slow request, or for the client to reconnect.
func (c *Cluster) runReports(ctx context.Context) {
	var followed, preferred string
	for {
		select {
		case <-ctx.Done():
			return
		case <-c.unreported.added:
		}
		_ = wake.Sleep(ctx, reportDelay)

		isDelivered := false
		for attempt := 0; attempt < maxReportAttempts && !isDelivered; attempt++ {
			// Stay with the monitor that accepted the last report, until the subscription moves.
			if current := c.routes.currentMonitor(); current != followed {
				followed, preferred = current, current
			}

			preferred, isDelivered = c.deliverCounts(ctx, preferred)
			if wake.Sleep(ctx, reportInterval) != nil {
				return
			}
		}

		// The failures of a long outage must be reported when it ends, even if the client is idle by then.
		if !isDelivered && followed == "" {
			c.awaitSubscription(ctx)
			c.unreported.added.Notify()
		}
	}
}

// awaitSubscription waits until the client follows a monitor or node, or ctx is done.
func (c *Cluster) awaitSubscription(ctx context.Context) {
	for c.routes.currentMonitor() == "" && ctx.Err() == nil {
		_ = wake.Sleep(ctx, reportInterval)
	}
}

// deliverCounts reports any pending counts. It returns the monitor to prefer next, and false if none accepted them.
//
// The report that matters most follows the loss of a machine, when the preferred address may be dead, or may be a node,
// which accepts no reports. A maximum latency is idempotent, so it is sent first, to find a working monitor. Only that
// monitor then receives the failures, which must not be counted twice.
func (c *Cluster) deliverCounts(ctx context.Context, preferred string) (string, bool) {
	pending := c.unreported.peek()
	if pending == (wire.ClientReport{}) {
		return preferred, true
	}

	latency := wire.ClientReport{LongestUS: pending.LongestUS}
	monitor := c.sendHedged(ctx, preferred, latency)
	if monitor == "" {
		return preferred, false
	}

	if counts := c.unreported.drain(); counts != latency {
		_ = c.sendReport(ctx, responseTimeout, monitor, counts)
	}
	return monitor, true
}

// sendHedged sends report to preferred and, after [reportHedgeDelay], to all other addresses. It returns the first that
// accepts it, or "" if none does.
func (c *Cluster) sendHedged(ctx context.Context, preferred string, report wire.ClientReport) string {
	if preferred == "" && c.routes.lastResponder() == "" {
		return "" // The client has never connected, so its login may be wrong.
	}

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	addresses := c.routes.addresses.all()
	accepted := make(chan string, len(addresses))
	var sending sync.WaitGroup
	for _, address := range addresses {
		sending.Go(func() {
			if address != preferred && wake.Sleep(ctx, reportHedgeDelay) != nil {
				return
			}
			if err := c.sendReport(ctx, responseTimeout, address, report); err == nil {
				accepted <- address
				cancel()
			}
		})
	}

	sending.Wait()
	close(accepted)
	return <-accepted
}

// sendReport sends counts to a monitor. It does not retry, because that could count requests twice.
func (c *Cluster) sendReport(ctx context.Context, timeout time.Duration, monitor string, counts wire.ClientReport) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	path := wire.PathClientReport
	if c.options.IsLibrary {
		path += "?" + wire.QueryLibrary
	}
	return httpx.Call(ctx, c.http, http.MethodPost, monitor, path, counts, new(wire.ClientReport))
}

// ReportProxy sends report to every monitor and node that the client knows, because any of them may serve the status.
// It ignores failures, since the next report replaces this one.
func (c *Cluster) ReportProxy(ctx context.Context, report wire.ProxyReport) {
	if route, _ := c.routes.get(report.Map); route.RejectReason != "" || c.routes.lastResponder() == "" {
		return // The login may be wrong, so each report could add an entry to the audit log.
	}

	ctx, cancel := context.WithTimeout(ctx, responseTimeout)
	defer cancel()

	var sending sync.WaitGroup
	for _, address := range c.routes.addresses.all() {
		sending.Go(func() {
			_ = httpx.Call(ctx, c.http, http.MethodPost, address, wire.PathProxyReport, report, new(struct{}))
		})
	}
	sending.Wait()
}
