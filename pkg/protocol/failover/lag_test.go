package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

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
