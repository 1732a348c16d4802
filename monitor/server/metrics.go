package server

import (
	"strconv"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"understudy.example/pkg/api/endpoint"
	"understudy.example/pkg/sys/quota"
)

// clientMetrics instruments the client requests served by this monitor. It is safe for concurrent use.
type clientMetrics struct {
	requests     *prometheus.CounterVec
	duration     *prometheus.HistogramVec
	reads        *prometheus.CounterVec
	fallbacks    *prometheus.CounterVec
	nodes        func() []string // returns the names of the cluster's nodes
	series       sync.Map        // cache of *requestSeries; see lookupSeries
	trackedNodes sync.Map        // set of node names that have a series in reads or fallbacks
}

func newClientMetrics(reg prometheus.Registerer, nodes func() []string) *clientMetrics {
	m := &clientMetrics{
		nodes: nodes,
		requests: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "understudy_proxy_requests_total",
			Help: "Client API requests served by this monitor, by operation and HTTP status.",
		}, []string{"op", "code"}),
		duration: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name:    "understudy_proxy_request_duration_seconds",
			Help:    "Time from a request's arrival to the end of its response, by operation.",
			Buckets: prometheus.ExponentialBuckets(0.0001, 2.5, 14), // 0.1 ms to 15 s
		}, []string{"op"}),
		reads: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "understudy_proxy_reads_total",
			Help: "Reads through this monitor, by the node that served them.",
		}, []string{"node"}),
		fallbacks: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "understudy_proxy_read_retries_total",
			Help: "Reads retried on the primary after a standby timed out, by standby.",
		}, []string{"node"}),
	}
	reg.MustRegister(m.requests, m.duration, m)
	return m
}

// observe records a completed request.
func (m *clientMetrics) observe(op string, status int, node string, latency time.Duration) {
	series := m.lookupSeries(op, status)
	series.requests.Inc()
	series.duration.Observe(latency.Seconds())
	if node != "" && (op == "get" || op == "list" || op == "state") {
		m.reads.WithLabelValues(node).Inc()
		m.trackNode(node)
	}
}

// requestSeries holds the series for one operation and status code.
type requestSeries struct {
	requests prometheus.Counter
	duration prometheus.Observer
}

// lookupSeries returns the cached series for op and status. A lookup by label would cost about 1% of the time spent on a
// small request.
func (m *clientMetrics) lookupSeries(op string, status int) *requestSeries {
	type key struct {
		op     string
		status int
	}
	if known, ok := m.series.Load(key{op, status}); ok {
		return known.(*requestSeries)
	}
	series := &requestSeries{m.requests.WithLabelValues(op, strconv.Itoa(status)), m.duration.WithLabelValues(op)}
	m.series.Store(key{op, status}, series)
	return series
}

// countFallback counts a read that was retried on the primary after a standby timed out.
func (m *clientMetrics) countFallback(standby string) {
	m.fallbacks.WithLabelValues(standby).Inc()
	m.trackNode(standby)
}

// trackNode records that node has a series, so that Collect can delete it once the node is removed. It must be called
// after the counter is incremented. Otherwise a concurrent Collect could forget the node and leak the series.
func (m *clientMetrics) trackNode(node string) {
	if _, known := m.trackedNodes.Load(node); !known {
		m.trackedNodes.Store(node, nil)
	}
}

// Describe implements [prometheus.Collector] for the per-node counters.
func (m *clientMetrics) Describe(out chan<- *prometheus.Desc) {
	m.reads.Describe(out)
	m.fallbacks.Describe(out)
}

// Collect implements [prometheus.Collector]. It deletes the series of removed nodes.
func (m *clientMetrics) Collect(out chan<- prometheus.Metric) {
	exists := map[string]bool{}
	for _, name := range m.nodes() {
		exists[name] = true
	}
	m.trackedNodes.Range(func(name, _ any) bool {
		if !exists[name.(string)] {
			m.trackedNodes.Delete(name)
			m.reads.DeleteLabelValues(name.(string))
			m.fallbacks.DeleteLabelValues(name.(string))
		}
		return true
	})
	m.reads.Collect(out)
	m.fallbacks.Collect(out)
}

// registerGauges registers the gauges that are computed on each scrape.
func (m *clientMetrics) registerGauges(reg prometheus.Registerer, ep *endpoint.Endpoint) {
	gauge := func(name, help string, value func() float64) {
		reg.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: "understudy_proxy_" + name, Help: help}, value))
	}
	gauge("buffered_requests", "Requests buffered on this monitor while waiting for a primary.", func() float64 {
		buffered := 0
		for _, c := range ep.Maps.All() {
			buffered += c.Buffered()
		}
		return float64(buffered)
	})
	gauge("body_bytes", "Memory used by pending requests on this monitor, in bytes.", func() float64 {
		return float64(ep.Ledger.Used(quota.Bytes))
	})
	gauge("watchers", "Open watches on this monitor.", func() float64 { return float64(ep.Clients.Watches()) })
}
