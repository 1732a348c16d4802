package server

import (
	"strconv"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"understudy.example/pkg/daemon/endpoint"
	"understudy.example/pkg/sys/quota"
)

// clientMetrics measure the clients' requests that this monitor answers. Its methods may be called concurrently.
type clientMetrics struct {
	requests  *prometheus.CounterVec
	duration  *prometheus.HistogramVec
	reads     *prometheus.CounterVec
	fallbacks *prometheus.CounterVec
	nodes     func() []string // returns the names of the cluster's nodes
	series    sync.Map        // of *requestSeries; see seriesOf
	counted   sync.Map        // its keys are the names of the nodes that have a series in reads or resends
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
			Name: "understudy_proxy_reads_resent_total",
			Help: "Reads retried on the primary after a standby timed out, by standby.",
		}, []string{"node"}),
	}
	reg.MustRegister(m.requests, m.duration, m)
	return m
}

// observe records an answered request.
func (m *clientMetrics) observe(op string, status int, node string, took time.Duration) {
	series := m.seriesOf(op, status)
	series.requests.Inc()
	series.duration.Observe(took.Seconds())
	if node != "" && (op == "get" || op == "list" || op == "state") {
		m.reads.WithLabelValues(node).Inc()
		m.markCounted(node)
	}
}

// requestSeries are the series of one operation and status.
type requestSeries struct {
	requests prometheus.Counter
	duration prometheus.Observer
}

// seriesOf returns the series from a cache. A lookup by their labels takes about 1% of the time of a small request.
func (m *clientMetrics) seriesOf(op string, status int) *requestSeries {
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

// resent counts a read that was sent to the primary because a standby did not answer in time.
func (m *clientMetrics) resent(standby string) {
	m.fallbacks.WithLabelValues(standby).Inc()
	m.markCounted(standby)
}

// markCounted records that a node has a series, so that Collect can delete it after the node's removal. It must be
// called after the counter was increased. In the other order, a Collect in between would forget the node, and the
// series would stay forever.
func (m *clientMetrics) markCounted(node string) {
	if _, known := m.counted.Load(node); !known {
		m.counted.Store(node, nil)
	}
}

// Describe implements prometheus.Collector, for the counters by node.
func (m *clientMetrics) Describe(out chan<- *prometheus.Desc) {
	m.reads.Describe(out)
	m.fallbacks.Describe(out)
}

// Collect implements prometheus.Collector. It drops the counters of removed nodes.
func (m *clientMetrics) Collect(out chan<- prometheus.Metric) {
	exists := map[string]bool{}
	for _, name := range m.nodes() {
		exists[name] = true
	}
	m.counted.Range(func(name, _ any) bool {
		if !exists[name.(string)] {
			m.counted.Delete(name)
			m.reads.DeleteLabelValues(name.(string))
			m.fallbacks.DeleteLabelValues(name.(string))
		}
		return true
	})
	m.reads.Collect(out)
	m.fallbacks.Collect(out)
}

// registerGauges registers the metrics that are read at each scrape.
func (m *clientMetrics) registerGauges(reg prometheus.Registerer, port *endpoint.Endpoint) {
	gauge := func(name, help string, value func() float64) {
		reg.MustRegister(prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: "understudy_proxy_" + name, Help: help}, value))
	}
	gauge("held_requests", "Requests buffered on this monitor while waiting for a primary.", func() float64 {
		held := 0
		for _, c := range port.Maps.All() {
			held += c.Buffered()
		}
		return float64(held)
	})
	gauge("body_bytes", "Memory used by pending requests on this monitor, in bytes.", func() float64 {
		return float64(port.Ledger.Used(quota.Bytes))
	})
	gauge("watchers", "Open watches on this monitor.", func() float64 { return float64(port.Clients.Watches()) })
}
