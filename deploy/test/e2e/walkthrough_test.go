package e2e

import (
	"context"
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
)

// TestWalkthrough_SurvivesRepeatedFailovers follows a new user's first session, and then fails over ten more times
// under load.
func TestWalkthrough_SurvivesRepeatedFailovers(t *testing.T) {
	f := startSerialCluster(t, func(_ *fixture, o *cluster.Options) { o.RespawnDelay = 300 * time.Millisecond })
	initial := f.state("primary")
	require.Equal(t, "Robin Sample", initial["name"])
	require.Equal(t, initial, f.state("standby"))

	file := f.tempFile("person", "# a comment\nid=999\nname=Paola\n")
	want := maps.Clone(initial)
	want["id"], want["name"] = "999", "Paola"
	require.Equal(t, want, f.parse(f.client("-update", "-file", file)))
	require.Equal(t, want, f.state("standby"))

	f.roles()
	lines := len(f.readLog("m1"))
	killed := f.client("-kill-primary")
	require.Zero(t, killed.code, killed.stderr)
	require.Regexp(t, `^killed app1\napp2 took over in epoch \d+ \(failover\): `+
		`(no measured request took longer than [\d,]+ ms|`+
		`no delayed request was measured; it served \d+ ms after the last heartbeat of app1)\n$`, killed.stdout)
	require.Equal(t, want, f.parse(f.client("-update", "-file", file)))
	f.checkFailoverLog(lines)

	f.awaitConverged() // app1 respawns and catches up
	require.Equal(t, want, f.state("app1"))
	require.Equal(t, want, f.state("standby"))
	f.failOverTenTimes()
	for _, target := range []string{"primary", "app1", "app2"} {
		require.Equal(t, f.state("standby"), f.state(target), target)
	}
}

// TestWalkthrough_SpareReplacesStandby kills a standby. The spare replaces it automatically, and the restarted node
// becomes the spare.
func TestWalkthrough_SpareReplacesStandby(t *testing.T) {
	f := startCluster(t, shortExpiry, threeNodes, withFlags([]string{"-replace-after", "1s"}, nil), func(_ *fixture, o *cluster.Options) {
		o.ReplicationFactor, o.RespawnDelay = 2, 5*time.Second
	})
	require.Zero(t, f.client("put", "name", "Grace").code)
	initial := f.mapStatus()
	victim := initial.InSync[0]
	if victim == initial.Primary {
		victim = initial.InSync[1]
	}
	f.await("the spare is known", func() bool { return len(f.mapStatus().Spares) == 1 })
	spare := f.mapStatus().Spares[0]
	require.Equal(t, "killed "+victim+"\n", f.client("node", "kill", victim).stdout)
	f.await("the spare is in sync", func() bool { return len(f.mapStatus().InSync) == 2 && slices.Contains(f.mapStatus().InSync, spare) })
	require.Equal(t, "Grace", f.state(spare)["name"])
	require.Contains(t, f.client("cluster", "events").stdout, victim+" has been unresponsive for 1s: "+spare+" takes its place")
	ctx, cancel := context.WithTimeout(t.Context(), requestTimeout)
	defer cancel()
	require.NoError(t, f.WaitHealthy(ctx))
	row := regexp.MustCompile(`(?m)^` + victim + ` +- +- +spare `)
	f.await("the former standby deletes its replica", func() bool { return row.MatchString(f.client("status", "-o", "wide").stdout) })
	f.checkConsistency()
}

// checkFailoverLog checks the monitor's log entries for the failover.
func (f *fixture) checkFailoverLog(skip int) {
	f.t.Helper()
	var retries []string
	for _, line := range f.findLogs("m1", skip, "heartbeat connection lost, retrying") {
		require.Equal(f.t, "app1", line["subject"])
		retries = append(retries, line["retry"].(string))
	}
	require.Regexp(f.t, `1/3 2/3 3/3$`, strings.Join(retries, " "), "the probes restart after a pause of the monitor")
	failovers := f.findLogs("m1", skip, "primary down, failing over")
	require.Len(f.t, failovers, 1)
	require.Contains(f.t, failovers[0]["detail"], "app2 takes over in epoch ")
	complete := f.awaitFailoverLog(skip)
	var timeline []float64
	for _, step := range []string{"suspected_ms", "declared_ms", "committed_ms", "accepted_ms", "serving_ms"} {
		timeline = append(timeline, complete[step].(float64))
	}
	require.True(f.t, slices.IsSorted(timeline), "%v", timeline)
	f.t.Logf("served %.0f ms after the last heartbeat, steps %v", timeline[4], timeline)
}

// failOverTenTimes kills the primary ten times under load.
func (f *fixture) failOverTenTimes() {
	f.t.Helper()
	f.startLoad()
	for range 10 {
		// Avoid -kill-primary, which takes another second to measure how long clients waited.
		primary, _ := f.roles()
		epoch := f.awaitServing().Epoch
		killed := f.client("node", "kill", primary)
		require.Zero(f.t, killed.code, killed.stderr)
		f.await("a node takes over", func() bool {
			m := f.mapStatus()
			return m.Epoch > epoch && m.Serving
		})
		f.awaitWrites(20)
		f.awaitInSync(f.Nodes()...)
		f.awaitWrites(20)
	}
	f.stopLoad()
	f.checkConsistency()
	n := f.ledger.Counts()
	f.t.Logf("%d writes acknowledged, %d of unknown outcome, longest pause %s", n.Acknowledged, n.Unknown, n.LongestGap.Round(time.Millisecond))
	require.Positive(f.t, strings.Count(f.client("cluster", "events").stdout, "failover"))
}
