package replica

import (
	"errors"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/testutil"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

func newTestMetrics(t *testing.T) *Metrics {
	t.Helper()
	m, err := NewMetrics(prometheus.NewRegistry())
	require.NoError(t, err)
	return m
}

func requireMetric(t *testing.T, want float64, c prometheus.Collector) {
	t.Helper()
	require.InDelta(t, want, testutil.ToFloat64(c), 0)
}

func TestMetrics_CountSnapshotTransfers(t *testing.T) {
	m := newTestMetrics(t)
	done := m.beginFetch()
	requireMetric(t, 1, m.fetchesInFlight)
	_, err := io.Copy(io.Discard, countingReader{strings.NewReader("snapshot"), m.fetchBytes})
	require.NoError(t, err)
	done(nil)
	m.beginFetch()(errors.New("cut"))
	requireMetric(t, 0, m.fetchesInFlight)
	requireMetric(t, 8, m.fetchBytes)
	requireMetric(t, 1, m.fetches.WithLabelValues(resultOK))
	requireMetric(t, 1, m.fetches.WithLabelValues(resultFailed))

	sent := m.beginSend()
	requireMetric(t, 1, m.sendsInFlight)
	_, err = io.WriteString(countingWriter{io.Discard, m.sentBytes}, "snap")
	require.NoError(t, err)
	sent(nil)
	m.beginSend()(errors.New("cut"))
	requireMetric(t, 0, m.sendsInFlight)
	requireMetric(t, 4, m.sentBytes)
	requireMetric(t, 1, m.sends.WithLabelValues(resultOK))
	requireMetric(t, 1, m.sends.WithLabelValues(resultFailed))

	m.observeSnapshotWrite(time.Now(), nil)
	m.observeSnapshotWrite(time.Now(), errors.New("full"))
	requireMetric(t, 1, m.snapshotWrites.WithLabelValues(resultOK))
	requireMetric(t, 1, m.snapshotWrites.WithLabelValues(resultFailed))
	require.Error(t, func() error { _, err := NewMetrics(registryWithMetrics(t)); return err }())
}

// registryWithMetrics returns a registry in which the metrics are already registered.
func registryWithMetrics(t *testing.T) *prometheus.Registry {
	t.Helper()
	reg := prometheus.NewRegistry()
	_, err := NewMetrics(reg)
	require.NoError(t, err)
	return reg
}

func TestMetrics_CountRemovalsByReason(t *testing.T) {
	before := protocol.MapConfig{Version: 7, Epoch: 3, InSync: []protocol.UUID{"a", "b", "c"}}
	after := protocol.MapConfig{Version: 8, Epoch: 3, InSync: []protocol.UUID{"a", "c"}}
	proposal := protocol.ChangeInSync{Version: 7, Epoch: 3, Cause: protocol.CauseOverdue}
	for name, test := range map[string]struct {
		change func(proposal *protocol.ChangeInSync, config *protocol.MapConfig)
		reason string
		count  float64
	}{
		"reason from the core":    {func(*protocol.ChangeInSync, *protocol.MapConfig) {}, "overdue", 1},
		"reason from the standby": {func(p *protocol.ChangeInSync, _ *protocol.MapConfig) { p.Cause = protocol.CauseFault }, "fault", 1},
		"two at once":             {func(_ *protocol.ChangeInSync, config *protocol.MapConfig) { config.InSync = config.InSync[:1] }, "overdue", 2},
		"an addition": {
			func(_ *protocol.ChangeInSync, config *protocol.MapConfig) { config.InSync = append(before.InSync, "d") },
			"overdue", 0,
		},
		"proposed on another version": {func(p *protocol.ChangeInSync, _ *protocol.MapConfig) { p.Version = 6 }, "overdue", 0},
		"unrelated later change":      {func(_ *protocol.ChangeInSync, config *protocol.MapConfig) { config.Version = 9 }, "overdue", 0},
		"a promotion":                 {func(_ *protocol.ChangeInSync, config *protocol.MapConfig) { config.Epoch = 4 }, "overdue", 0},
	} {
		t.Run(name, func(t *testing.T) {
			m, p, config := newTestMetrics(t), proposal, after
			test.change(&p, &config)
			m.countRemovals(p, before, config)
			requireMetric(t, test.count, m.removals.WithLabelValues(test.reason))
		})
	}
}

func TestPropose_KeepsReasonOfAbandonedRemoval(t *testing.T) {
	c := control{opts: &Options{Propose: func(protocol.ChangeInSync) {}}}
	for _, version := range []protocol.Version{7, 9} {
		removal := protocol.ChangeInSync{Version: version, InSync: []protocol.UUID{"a"}, Cause: protocol.CauseDeclaredDown}
		c.propose(protocol.ChangeInSync{Version: version, InSync: []protocol.UUID{"a", "b", "c"}, Cause: protocol.CauseCaughtUp})
		c.propose(removal)
		c.propose(protocol.ChangeInSync{Version: version, InSync: []protocol.UUID{"a", "b"}, Cause: protocol.CauseAbandoned})
		require.Equal(t, removal, c.smallestProposal)
	}
}
