package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

func (d *desk) explains() (Explanation, map[string]NodeProspect) {
	x := d.m.Explain(0, d.now)
	nodes := map[string]NodeProspect{}
	for _, n := range x.Nodes {
		nodes[n.Name] = n
	}
	return x, nodes
}

func TestExplainNamesTheCandidate(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
	x, nodes := d.explains()
	require.Equal(t, "A", x.Primary)
	require.Equal(t, "B", x.Candidate)
	require.Equal(t, "steady", x.Rule)
	require.NotEmpty(t, x.When)
	require.Equal(t, "nothing: B holds every acknowledged write", x.Loss)
	require.Equal(t, 15*ms, x.Crashed)
	require.Equal(t, 550*ms, x.Silent)
	require.Equal(t, NodeProspect{Name: "A", Why: "it is the primary", InSync: true}, nodes["A"])
	require.Equal(t, NodeProspect{Name: "B", Can: true, InSync: true}, nodes["B"])
}

func TestExplainSaysWhoIsAwaited(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.crashes("B")
	d.passes(time.Second)
	x, nodes := d.explains()
	require.Empty(t, x.Candidate)
	require.Contains(t, x.Reason, "B is down")
	require.Contains(t, x.Loss, "A or B returns with its disk")
	require.False(t, nodes["B"].Can)
	require.Contains(t, nodes["B"].Why, "start it again")
}

// The explanation of a node that is not in sync also names the reason why it cannot
// catch up.
func TestExplainTellsWhatAilsOneOutOfSync(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
	rec := d.reg.Maps[0]
	require.NoError(t, d.applies(registry.Command{ChangeInSync: &protocol.ChangeInSync{
		Version: rec.Version, Epoch: rec.Epoch, Primary: rec.Primary, InSync: []protocol.UUID{"A", "C"},
	}}))
	_, nodes := d.explains()
	require.Contains(t, nodes["B"].Why, "until it has caught up")
	require.NotContains(t, nodes["B"].Why, ";")
	d.crashes("B")
	d.passes(time.Second)
	_, nodes = d.explains()
	require.Contains(t, nodes["B"].Why, "until it has caught up; B is down: start it again")
}

func TestExplainTellsOfMaintenance(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
	require.NoError(t, d.applies(registrytest.Maintenance("B", true)))
	rec := d.reg.Maps[0]
	require.NoError(t, d.applies(registry.Command{ChangeInSync: &protocol.ChangeInSync{
		Version: rec.Version, Epoch: rec.Epoch, Primary: rec.Primary, InSync: []protocol.UUID{"A", "C"},
	}}))
	_, nodes := d.explains()
	require.False(t, nodes["B"].Can)
	require.Contains(t, nodes["B"].Why, "-maintenance B=off")
}

func reportAt(seq protocol.Seq, written int64) protocol.MapReport {
	return protocol.MapReport{Position: protocol.Position{Epoch: 1, Seq: seq}, Written: written, Bytes: 5000}
}

func TestALongTrailIsBoundedAndNearlyExact(t *testing.T) {
	const reports, every = 36_000, 100 * time.Millisecond
	var tr trail
	now := time.Unix(1000, 0)
	for i := range reports + 1 {
		now = now.Add(every)
		tr.note(protocol.ReplicaBoot{UUID: "a"}, reportAt(protocol.Seq(10*i), int64(1000*i)), now)
		require.LessOrEqual(t, len(tr.runs), maxRuns)
	}
	require.Zero(t, tr.lag(10*reports, now))
	for behind := 2; behind < reports; behind += 1 + behind/7 {
		lag, age := tr.lag(protocol.Seq(10*(reports-behind)), now), time.Duration(behind-1)*every
		require.EqualValues(t, 10*behind, lag.Records)
		require.InEpsilon(t, 1000*behind, lag.Bytes, 0.001)
		require.GreaterOrEqual(t, lag.Age, age, "it is never too low")
		require.InEpsilon(t, age, lag.Age, 0.12)
	}
}

func TestATrailThroughPausesAndFailovers(t *testing.T) {
	a, b := protocol.ReplicaBoot{UUID: "a"}, protocol.ReplicaBoot{UUID: "b"}
	var tr trail
	now := time.Unix(1000, 0)
	tr.note(a, reportAt(100, 70), now)
	require.Equal(t, Lag{100, 5000, 0}, tr.lag(0, now), "an empty copy lacks the whole map")

	now = now.Add(time.Hour)
	tr.note(a, reportAt(110, 170), now)
	tr.note(a, reportAt(105, 120), now) // late
	require.Equal(t, Lag{10, 100, time.Second}, tr.lag(100, now.Add(time.Second)), "the pause does not count")

	tr.note(b, reportAt(108, 9000), now.Add(time.Second)) // it lacks two records
	tr.note(b, reportAt(109, 9010), now.Add(2*time.Second))
	require.Equal(t, Lag{9, 110, 3 * time.Second}, tr.lag(100, now.Add(3*time.Second)))
	require.Equal(t, Lag{1, 10, time.Second}, tr.lag(108, now.Add(3*time.Second)))
	require.Zero(t, tr.lag(110, now))
}
