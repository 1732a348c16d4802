package daemon

import (
	"errors"
	"fmt"
	"runtime"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"

	"understudy.example/pkg/sys/spool"
	"understudy.example/pkg/sys/version"
	"understudy.example/pkg/transport/secure"
)

// Metrics returns a Prometheus registry with the metrics common to all daemons. kind is "monitor" or "appnode".
func (o Options) Metrics(kind string) (*prometheus.Registry, error) {
	reg := prometheus.NewRegistry()
	err := errors.Join(
		registerBuildInfo(reg, kind),
		registerEncryption(reg, o.keys),
		registerDroppedLines(reg, o.Output),
		reg.Register(collectors.NewGoCollector()),
		reg.Register(collectors.NewProcessCollector(collectors.ProcessCollectorOpts{})),
	)
	return reg, err
}

// registerBuildInfo registers understudy_build_info, a constant 1 labeled with the version.
func registerBuildInfo(reg prometheus.Registerer, role string) error {
	number, revision := version.Info()
	info := prometheus.NewGauge(prometheus.GaugeOpts{
		Name: "understudy_build_info",
		Help: "Constant 1, labeled with the role and build information.",
		ConstLabels: prometheus.Labels{
			"role": role, "version": number, "revision": revision, "go_version": runtime.Version(),
		},
	})
	info.Set(1)
	if err := reg.Register(info); err != nil {
		return fmt.Errorf("register understudy_build_info: %w", err)
	}
	return nil
}

// registerEncryption registers the expiry of the operator's certificate and, if keys is not nil, the counters of
// connections rejected before the TLS handshake completed.
func registerEncryption(reg prometheus.Registerer, keys *secure.Keys) error {
	expiry := prometheus.NewGaugeFunc(prometheus.GaugeOpts{
		Name: "understudy_certificate_expiry_timestamp_seconds",
		Help: "Earliest expiry time in the --tls-cert chain, or 0 if the flag is not set.",
	}, func() float64 { return float64(max(0, keys.Expires().Unix())) })
	if err := reg.Register(expiry); err != nil {
		return fmt.Errorf("register understudy_certificate_expiry_timestamp_seconds: %w", err)
	}
	if keys == nil {
		return nil
	}
	for _, kind := range secure.Failures() {
		rejected := prometheus.NewCounterFunc(prometheus.CounterOpts{
			Name:        "understudy_connections_rejected_total",
			Help:        "Connections rejected before the TLS handshake completed, by reason.",
			ConstLabels: prometheus.Labels{"reason": string(kind)},
		}, func() float64 { return float64(keys.FailureCount(kind)) })
		if err := reg.Register(rejected); err != nil {
			return fmt.Errorf("register understudy_connections_rejected_total: %w", err)
		}
	}
	return nil
}

// registerDroppedLines registers the counter of dropped log lines. It is a no-op if o is nil.
func registerDroppedLines(reg prometheus.Registerer, o *spool.Writer) error {
	if o == nil {
		return nil
	}
	dropped := prometheus.NewCounterFunc(prometheus.CounterOpts{
		Name: "understudy_log_lines_dropped_total",
		Help: "Log lines dropped because the output was blocked.",
	}, func() float64 { return float64(o.Dropped()) })
	if err := reg.Register(dropped); err != nil {
		return fmt.Errorf("register understudy_log_lines_dropped_total: %w", err)
	}
	return nil
}
