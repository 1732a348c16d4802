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

func value(t *testing.T, want float64, c prometheus.Collector) {
	t.Helper()
	require.InDelta(t, want, testutil.ToFloat64(c), 0)
}

func TestTransfersAreMeasured(t *testing.T) {
	m := newTestMetrics(t)
	done := m.beginFetch()
	value(t, 1, m.fetching)
	_, err := io.Copy(io.Discard, countingReader{strings.NewReader("snapshot"), m.fetchBytes})
	require.NoError(t, err)
	done(nil)
	m.beginFetch()(errors.New("cut"))
	value(t, 0, m.fetching)
	value(t, 8, m.fetchBytes)
	value(t, 1, m.fetched.WithLabelValues(resultOK))
	value(t, 1, m.fetched.WithLabelValues(resultFailed))

	sent := m.beginSend()
	value(t, 1, m.sending)
	_, err = io.WriteString(countingWriter{io.Discard, m.sentBytes}, "snap")
	require.NoError(t, err)
	sent(nil)
	m.beginSend()(errors.New("cut"))
	value(t, 0, m.sending)
	value(t, 4, m.sentBytes)
	value(t, 1, m.sent.WithLabelValues(resultOK))
	value(t, 1, m.sent.WithLabelValues(resultFailed))

	m.observeSnapshotWrite(time.Now(), nil)
	m.observeSnapshotWrite(time.Now(), errors.New("full"))
	value(t, 1, m.written.WithLabelValues(resultOK))
	value(t, 1, m.written.WithLabelValues(resultFailed))
	require.Error(t, func() error { _, err := NewMetrics(registered(t)); return err }())
}

// registered is a registry that has the metrics already.
func registered(t *testing.T) *prometheus.Registry {
	t.Helper()
	reg := prometheus.NewRegistry()
	_, err := NewMetrics(reg)
	require.NoError(t, err)
	return reg
}

func TestRemovalsAreCountedByReason(t *testing.T) {
	before := protocol.MapConfig{Version: 7, Epoch: 3, InSync: []protocol.UUID{"a", "b", "c"}}
	after := protocol.MapConfig{Version: 8, Epoch: 3, InSync: []protocol.UUID{"a", "c"}}
	asked := protocol.ChangeInSync{Version: 7, Epoch: 3, Reason: "its answer is overdue"}
	for name, test := range map[string]struct {
		change func(asked *protocol.ChangeInSync, rec *protocol.MapConfig)
		reason string
		count  float64
	}{
		"a reason of the core":         {func(*protocol.ChangeInSync, *protocol.MapConfig) {}, "overdue", 1},
		"the standby's own":            {func(a *protocol.ChangeInSync, _ *protocol.MapConfig) { a.Reason = "its disk has failed" }, faultReasonLabel, 1},
		"two at once":                  {func(_ *protocol.ChangeInSync, r *protocol.MapConfig) { r.InSync = r.InSync[:1] }, "overdue", 2},
		"an addition":                  {func(_ *protocol.ChangeInSync, r *protocol.MapConfig) { r.InSync = append(before.InSync, "d") }, "overdue", 0},
		"asked on another version":     {func(a *protocol.ChangeInSync, _ *protocol.MapConfig) { a.Version = 6 }, "overdue", 0},
		"somebody else's later change": {func(_ *protocol.ChangeInSync, r *protocol.MapConfig) { r.Version = 9 }, "overdue", 0},
		"a promotion":                  {func(_ *protocol.ChangeInSync, r *protocol.MapConfig) { r.Epoch = 4 }, "overdue", 0},
	} {
		t.Run(name, func(t *testing.T) {
			m, a, r := newTestMetrics(t), asked, after
			test.change(&a, &r)
			m.countRemovals(a, before, r)
			value(t, test.count, m.removals.WithLabelValues(test.reason))
		})
	}
}

func TestARemovalThatWasGivenUpKeepsItsReason(t *testing.T) {
	c := control{opts: &Options{Propose: func(protocol.ChangeInSync) {}}}
	for _, version := range []protocol.Version{7, 9} {
		removal := protocol.ChangeInSync{Version: version, InSync: []protocol.UUID{"a"}, Reason: "the monitor has declared it down"}
		c.propose(protocol.ChangeInSync{Version: version, InSync: []protocol.UUID{"a", "b", "c"}, Reason: "it has caught up"})
		c.propose(removal)
		c.propose(protocol.ChangeInSync{Version: version, InSync: []protocol.UUID{"a", "b"}, Reason: "an earlier request is given up"})
		require.Equal(t, removal, c.smallestProposal)
	}
}
