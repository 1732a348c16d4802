package uiserver

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/requeststats"
	"understudy.example/pkg/webui"
)

// changesFixture holds a growing event history and a monitor's request counters.
type changesFixture struct {
	changes Changes
	history registry.History
	count   requeststats.Count
	unknown bool
}

func (f *changesFixture) During(_, _ time.Time) (requeststats.Count, bool) {
	return f.count, !f.unknown
}

func (f *changesFixture) ReportDelay() time.Duration { return time.Second }

func (f *changesFixture) update() []webui.Change { return f.changes.Update(f.history, f) }

func (f *changesFixture) add(e registry.HistoryEvent) {
	e.ID, e.At = uint64(len(f.history.Events)+1), time.Now()
	f.history.Events = append(f.history.Events, e)
}

func (f *changesFixture) promote(id protocol.MapID, epoch protocol.Epoch, from, to string) {
	f.add(registry.HistoryEvent{Kind: "promoted", Map: id, Epoch: epoch, Node: to, FormerPrimary: from})
}

// report adds a timeline in which the new primary served 20 ms after its promotion.
func (f *changesFixture) report(kind registry.EventKind, id protocol.MapID, epoch protocol.Epoch) {
	f.add(registry.HistoryEvent{
		Kind: kind, Map: id, Epoch: epoch, FormerPrimary: "app1",
		TimelineMS: map[string]float64{"committed": 70, "serving": 90},
	})
}

func TestChanges_MeasuresWaitOnceReportsAreDue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := &changesFixture{count: requeststats.Count{Requests: 9, LongestUS: 25_001}}
		f.promote(0, 2, "app1", "app2")
		f.promote(1, 5, "app1", "app3")
		want := webui.Change{ID: 1, At: time.Now(), From: "app1", To: []string{"app2", "app3"}, Maps: 2, Map: "default", Measuring: true}
		require.Equal(t, []webui.Change{want}, f.update())
		f.report(registry.KindFailover, 0, 2)
		f.report(registry.KindFailover, 1, 5)
		time.Sleep(1019 * time.Millisecond)
		want.Kind, want.FirstReport, want.LastReport = "failover", 3, 4
		require.Equal(t, []webui.Change{want}, f.update())
		time.Sleep(time.Millisecond)
		want.Measuring, want.Wait, want.WaitMS = false, "no measured request took longer than 26 ms", 26
		require.Equal(t, []webui.Change{want}, f.update())

		f.count.LongestUS = 1e6
		v := webui.View{Changes: f.update()}
		require.Equal(t, want, v.ChangeByReport(4), "all readers get the same number")
		require.Zero(t, v.ChangeByReport(5))
	})
}

func TestChanges_FormatsWait(t *testing.T) {
	for want, f := range map[string]*changesFixture{
		"no delayed request was measured": {},
		"":                                {unknown: true},
		"no measured request took longer than 10 ms": {count: requeststats.Count{Requests: 1, LongestUS: 300}},

		// The measured interval is 1,090 ms.
		"no measured request took longer than 1,090 ms, and 2 requests failed": {count: requeststats.Count{Requests: 2, Failed: 2, LongestUS: 1_090_000}},
		"a measured request took at least 1,090 ms":                            {count: requeststats.Count{Requests: 1, LongestUS: 1_090_001}},
	} {
		synctest.Test(t, func(t *testing.T) {
			f.promote(0, 2, "app1", "app2")
			f.report(registry.KindFailover, 0, 2)
			time.Sleep(2 * time.Second)
			require.Equal(t, want, f.update()[0].Wait)
		})
	}
}

func TestChanges_DurationCoversSlowestMap(t *testing.T) {
	f := new(changesFixture)
	for id, serving := range []float64{510, 640, 520} {
		f.promote(protocol.MapID(id), 2, "app1", "app2")
		f.add(registry.HistoryEvent{
			Kind: registry.KindFailover, Map: protocol.MapID(id), Epoch: 2,
			TimelineMS: map[string]float64{"suspected": 200, "serving": serving},
		})
	}

	require.EqualValues(t, 640, f.update()[0].DurationMS)
}

func TestChanges_NoWaitWithoutReport(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := new(changesFixture)
		f.promote(0, 2, "app1", "app2")
		time.Sleep(reportTimeout)
		change := f.update()[0]
		require.False(t, change.Measuring)
		require.Empty(t, change.Wait)
	})
}

func TestChanges_ForcedFailoverReportsLoss(t *testing.T) {
	for lost, want := range map[uint64]string{
		7: "At least 7 writes were lost.",
		0: "Acknowledged writes may have been lost.",
	} {
		f := new(changesFixture)
		f.promote(1, 2, "app1", "app2")
		f.add(registry.HistoryEvent{Kind: registry.KindForcedFailover, Epoch: 2, Node: "app2", MinLostRecords: lost})
		require.Equal(t, want, f.update()[0].Loss)
		f.report(registry.KindForcedFailover, 0, 2)
		require.Equal(t, "app1", f.update()[0].From)
		require.Empty(t, f.update()[1].Loss)
	}
}

func TestChanges_RetainsOnlyLatest(t *testing.T) {
	f := new(changesFixture)
	for n := 1; n <= maxChanges+1; n++ {
		f.promote(0, protocol.Epoch(n), "app1", "app2")
		require.Len(t, f.update(), min(n, maxChanges))
		require.EqualValues(t, n, f.update()[0].ID)
	}
	f.history = registry.History{Cluster: "another"}
	require.Empty(t, f.update())
}

// Otherwise the web UI would keep showing the lossless failover that preceded the registry rebuild.
func TestChanges_IncludesLossyRebuild(t *testing.T) {
	f := new(changesFixture)
	rebuild := func(lossless bool) []webui.Change {
		f.add(registry.HistoryEvent{Kind: registry.KindRebuilt, Epoch: 9, Node: "app2", Lossless: lossless})
		return f.update()
	}
	require.Empty(t, rebuild(true))
	changes := rebuild(false)
	require.Equal(t, []webui.Change{{
		ID: 2, At: f.history.Events[1].At, Kind: "registry-rebuilt", To: []string{"app2"}, Maps: 1, Map: "default",
		Loss: "Acknowledged writes may have been lost.",
	}}, changes)
}
