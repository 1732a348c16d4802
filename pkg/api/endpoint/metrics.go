package endpoint

import (
	"context"
	"net/http"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/requeststats"
)

// requestMetrics counts each request in the first process that it reaches, so the sum over all processes contains it
// once. That excludes the requests of local proxies, which export their own metrics. It is safe for concurrent use.
type requestMetrics struct {
	http, etcd, library apiMetrics
}

// apiMetrics holds the series of one client API.
type apiMetrics struct {
	requests prometheus.Counter
	failed   prometheus.Counter
	duration prometheus.Observer
}

func newRequestMetrics(reg prometheus.Registerer) *requestMetrics {
	labels := []string{"api"}
	requests := prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "understudy_requests_total",
		Help: "Requests that entered the cluster here, except watches and those of local proxies.",
	}, labels)
	failed := prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "understudy_requests_failed_total",
		Help: "Requests that failed because the cluster was unavailable or full, including those reported by the Go library.",
	}, labels)
	duration := prometheus.NewHistogramVec(prometheus.HistogramOpts{
		Name:    "understudy_request_duration_seconds",
		Help:    "Time to serve a request, excluding waits inside the Go library.",
		Buckets: prometheus.ExponentialBuckets(0.0001, 2.5, 14), // 0.1 ms to 15 s
	}, labels)
	reg.MustRegister(requests, failed, duration)

	seriesOf := func(api string) apiMetrics {
		return apiMetrics{requests.WithLabelValues(api), failed.WithLabelValues(api), duration.WithLabelValues(api)}
	}
	return &requestMetrics{http: seriesOf("http"), etcd: seriesOf("etcd"), library: seriesOf("library")}
}

// observe records a completed request. failed is 1 if it failed, and 0 otherwise.
func (m *apiMetrics) observe(failed uint64, latency time.Duration) {
	m.requests.Inc()
	if failed > 0 {
		m.failed.Inc()
	}
	m.duration.Observe(latency.Seconds())
}

// observeHTTP records a completed request to the HTTP API.
func (e *Endpoint) observeHTTP(operation string, status int, node string, latency time.Duration) {
	if e.opts.Observe != nil {
		e.opts.Observe(operation, status, node, latency)
	}

	switch {
	case operation == "watch":
	case status >= http.StatusInternalServerError:
		e.metrics.http.observe(1, latency)
	default:
		e.metrics.http.observe(0, latency)
	}
}

// CountLibraryFailures records n requests that the Go library has reported as failed.
func (e *Endpoint) CountLibraryFailures(n uint64) {
	e.metrics.library.requests.Add(float64(n))
	e.metrics.library.failed.Add(float64(n))
}

// instrumentLibrary wraps s to count the Go library's requests.
func (m *requestMetrics) instrumentLibrary(s kv.Service) kv.Service {
	return libraryService{s, &m.library}
}

// libraryService counts the calls that it serves. It skips those that fail, because the Go library either retries them
// or reports them; see [Endpoint.CountLibraryFailures].
type libraryService struct {
	kv.Service
	metrics *apiMetrics
}

// Range implements [kv.Service].
func (s libraryService) Range(ctx context.Context, r *kv.RangeRequest) (*kv.RangeResult, error) {
	start := time.Now()
	isFirstPage := r.Node == "" || r.At == 0
	res, err := s.Service.Range(ctx, r)
	if isFirstPage && !r.Uncounted {
		s.count(start, err)
	}
	return res, err
}

// Txn implements [kv.Service].
func (s libraryService) Txn(ctx context.Context, t *kv.Txn) (*kv.TxnResult, error) {
	start := time.Now()
	res, err := s.Service.Txn(ctx, t)
	if !t.WantsStatus { // Proxies send that without any client.
		s.count(start, err)
	}
	return res, err
}

// Lease implements [kv.Service].
func (s libraryService) Lease(ctx context.Context, r *kv.LeaseRequest) (*kv.LeaseResult, error) {
	start := time.Now()
	res, err := s.Service.Lease(ctx, r)
	s.count(start, err)
	return res, err
}

func (s libraryService) count(start time.Time, err error) {
	// The library also retries a write in a new session.
	if err == nil || (!requeststats.IsClusterFailure(err) && problem.CodeOf(err) != problem.SessionExpired) {
		s.metrics.observe(0, time.Since(start))
	}
}
