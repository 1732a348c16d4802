package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

func (f *fixture) explain() (Explanation, map[string]NodePrediction) {
	x := f.m.Explain(0, f.now)
	nodes := map[string]NodePrediction{}
	for _, n := range x.Nodes {
		nodes[n.Name] = n
	}
	return x, nodes
}

func TestExplain_ReportsCandidate(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	x, nodes := f.explain()
	require.Equal(t, "A", x.Primary)
	require.Equal(t, "B", x.Candidate)
	require.Equal(t, "steady", x.Rule)
	require.NotEmpty(t, x.When)
	require.Equal(t, "nothing would be lost: B holds every acknowledged write", x.Loss)
	require.Equal(t, 15*ms, x.CrashFailoverTime)
	require.Equal(t, 550*ms, x.TimeoutFailoverTime)
	require.Equal(t, NodePrediction{Name: "A", Reason: "it is the primary", InSync: true}, nodes["A"])
	require.Equal(t, NodePrediction{Name: "B", Promotable: true, InSync: true}, nodes["B"])
}

func TestExplain_ReportsBlockingNodes(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B").Reg)
	f.crash("B")
	f.advance(time.Second)
	x, nodes := f.explain()
	require.Empty(t, x.Candidate)
	require.Contains(t, x.Reason.Error(), "B is down")
	require.Contains(t, x.Loss, "A or B returns with its disk")
	require.False(t, nodes["B"].Promotable)
	require.Contains(t, nodes["B"].Reason, "Start B")
}

// The explanation for an out-of-sync node includes why it cannot catch up.
func TestExplain_ReportsFaultOfOutOfSyncNode(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	config := f.reg.Maps[0]
	require.NoError(t, f.apply(registry.Command{ChangeInSync: &protocol.ChangeInSync{
		Version: config.Version, Epoch: config.Epoch, Primary: config.Primary, InSync: []protocol.UUID{"A", "C"},
	}}))
	_, nodes := f.explain()
	require.Contains(t, nodes["B"].Reason, "until it has caught up")
	require.NotContains(t, nodes["B"].Reason, ";")
	f.crash("B")
	f.advance(time.Second)
	_, nodes = f.explain()
	require.Contains(t, nodes["B"].Reason, "until it has caught up; B is down")
}

func TestExplain_ReportsMaintenance(t *testing.T) {
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A", "B", "C").Reg)
	require.NoError(t, f.apply(registrytest.Maintenance("B", true)))
	config := f.reg.Maps[0]
	require.NoError(t, f.apply(registry.Command{ChangeInSync: &protocol.ChangeInSync{
		Version: config.Version, Epoch: config.Epoch, Primary: config.Primary, InSync: []protocol.UUID{"A", "C"},
	}}))
	_, nodes := f.explain()
	require.False(t, nodes["B"].Promotable)
	require.Contains(t, nodes["B"].Reason, "node maintenance B off")
}

func reportAt(seq protocol.Seq, written int64) protocol.MapReport {
	return protocol.MapReport{Position: protocol.Position{Epoch: 1, Seq: seq}, BytesWritten: written, Bytes: 5000}
}

func TestJournalGrowth_IsBoundedAndAccurate(t *testing.T) {
	const reports, every = 36_000, 100 * time.Millisecond
	var growth journalGrowth
	now := time.Unix(1000, 0)
	for i := range reports + 1 {
		now = now.Add(every)
		growth.add(protocol.ReplicaIncarnation{UUID: "a"}, reportAt(protocol.Seq(10*i), int64(1000*i)), now)
		require.LessOrEqual(t, len(growth.spans), maxSpans)
	}
	require.Zero(t, growth.lag(10*reports, now))
	for behind := 2; behind < reports; behind += 1 + behind/7 {
		lag, age := growth.lag(protocol.Seq(10*(reports-behind)), now), time.Duration(behind-1)*every
		require.EqualValues(t, 10*behind, lag.Records)
		require.InEpsilon(t, 1000*behind, lag.Bytes, 0.001)
		require.GreaterOrEqual(t, lag.Age, age, "it is never too low")
		require.InEpsilon(t, age, lag.Age, 0.12)
	}
}

func TestJournalGrowth_SurvivesPausesAndFailovers(t *testing.T) {
	a, b := protocol.ReplicaIncarnation{UUID: "a"}, protocol.ReplicaIncarnation{UUID: "b"}
	var growth journalGrowth
	now := time.Unix(1000, 0)
	growth.add(a, reportAt(100, 70), now)
	require.Equal(t, Lag{100, 5000, 0}, growth.lag(0, now), "an empty replica lacks the whole map")

	now = now.Add(time.Hour)
	growth.add(a, reportAt(110, 170), now)
	growth.add(a, reportAt(105, 120), now) // a delayed report
	require.Equal(t, Lag{10, 100, time.Second}, growth.lag(100, now.Add(time.Second)), "the pause does not count")

	growth.add(b, reportAt(108, 9000), now.Add(time.Second)) // b lacks two records
	growth.add(b, reportAt(109, 9010), now.Add(2*time.Second))
	require.Equal(t, Lag{9, 110, 3 * time.Second}, growth.lag(100, now.Add(3*time.Second)))
	require.Equal(t, Lag{1, 10, time.Second}, growth.lag(108, now.Add(3*time.Second)))
	require.Zero(t, growth.lag(110, now))
}
