package hook

import (
	"errors"

	"github.com/prometheus/client_golang/prometheus"
)

// Metric label values.
const (
	hookCommand = "command"
	hookWebhook = "webhook"

	resultOK     = "ok"
	resultFailed = "failed"
)

// Metrics holds the hook delivery counters.
type Metrics struct {
	events  *prometheus.CounterVec
	retries *prometheus.CounterVec
}

// NewMetrics registers the metrics of the configured hooks.
func NewMetrics(reg prometheus.Registerer, command, webhook bool) (*Metrics, error) {
	m := &Metrics{
		events: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "understudy_hook_events_total", Help: "Events that this monitor delivered to a hook, or dropped, by result.",
		}, []string{"hook", "result"}),
		retries: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "understudy_hook_retries_total", Help: "Retried hook deliveries.",
		}, []string{"hook"}),
	}
	for hook, configured := range map[string]bool{hookCommand: command, hookWebhook: webhook} {
		if configured { // Initialize the counters, so that the first event is visible as an increase from 0.
			m.events.WithLabelValues(hook, resultOK)
			m.events.WithLabelValues(hook, resultFailed)
			m.retries.WithLabelValues(hook)
		}
	}
	return m, errors.Join(reg.Register(m.events), reg.Register(m.retries))
}

func (m *Metrics) countDelivered(hook string) { m.events.WithLabelValues(hook, resultOK).Inc() }

func (m *Metrics) countDropped(hook string) { m.events.WithLabelValues(hook, resultFailed).Inc() }

func (m *Metrics) countRetry(hook string) { m.retries.WithLabelValues(hook).Inc() }
