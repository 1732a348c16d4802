package e2e

import (
	"net/http"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// This is the only failover test that also runs in the short suite, on every host.
func TestFailover_ReplacesKilledPrimary(t *testing.T) {
	f := startShortCluster(t)
	f.startLoad()
	verify := f.startStaleReadCheck()
	f.replacePrimary(func(name string) { f.kill(name) }, func(name string) { f.start(name) })
	f.awaitInSync("app1", "app2")
	f.awaitWrites(50)
	verify()
	f.requireNoFailedRequests()
}

func TestPrimary_FastRestartStartsNewEpoch(t *testing.T) {
	f := startCluster(t)
	f.startLoad()
	for range 3 {
		before := f.mapStatus()
		f.kill(before.Primary)
		f.start(before.Primary)
		f.await("another epoch begins", func() bool { return f.mapStatus().Epoch > before.Epoch })
		f.awaitInSync("app1", "app2")
		f.awaitWrites(20)
	}
	f.stopLoad()
	f.checkConsistency()
}

func TestPrimary_EmptyRestartCausesFailover(t *testing.T) {
	f := startCluster(t)
	f.startLoad()
	primary, standby := f.roles()
	old, err := f.Heartbeat(t.Context(), primary)
	require.NoError(t, err)
	f.kill(primary)
	f.wipe(primary)
	f.start(primary)
	f.awaitTakeover(standby)
	f.awaitInSync("app1", "app2")
	f.awaitWrites(20)
	f.stopLoad()
	f.checkConsistency()
	fresh, err := f.Heartbeat(t.Context(), primary)
	require.NoError(t, err)
	require.NotEqual(t, old.UUID, fresh.UUID)
	require.Empty(t, f.findLogs(primary, 0, "journal is corrupt, waiting for removal from the in-sync set"))
}

func TestStandby_EmptyRestartPreventsPromotion(t *testing.T) {
	f := startCluster(t)
	f.startLoad()
	f.stopLoad()
	primary, standby := f.roles()
	f.kill("m1", primary, standby) // monitor first, to prevent a promotion
	f.wipe(standby)
	f.start("m1", standby)
	f.await("the empty "+standby+" is admitted", func() bool {
		return f.client("node", "admit", standby, "--confirm-stopped").code == 0
	})
	f.awaitFailoverBlocked(primary + " is down")
	f.requireNoFailover()
	require.Zero(t, f.mapReport(standby).Position.Seq)
	f.start(primary)
	f.awaitPrimary(primary)
	f.checkConsistency()
}

func TestFormerPrimary_QuarantinesUnreplicatedTail(t *testing.T) {
	f := startCluster(t, withForwarders)
	f.startLoad()
	f.stopLoad()
	primary, standby := f.roles()
	require.Equal(t, http.StatusNoContent, f.put(requestTimeout, f.URL(primary), "first", "x")) // lets the node learn how to number writes
	f.awaitConverged()
	before := f.mapReport(primary).Position
	f.kill("m1") // without a monitor, the standby stays in sync however long the write waits
	f.partitionPeers()
	response := make(chan int, 1)
	go func() { response <- f.put(awaitTimeout, f.URL(primary), "tail", "lost") }()
	f.await(primary+" has the write", func() bool { return f.mapReport(primary).Position.Seq == before.Seq+1 })
	f.kill(primary)
	require.NotContains(t, success, <-response)
	f.start("m1")
	f.awaitTakeover(standby)
	f.healPeers()
	require.Equal(t, 204, f.put(requestTimeout, f.MonitorURL(), "other", "kept"))
	f.start(primary)
	f.checkConsistency()
	quarantined := f.findLogs(primary, 0, "quarantined divergent records")
	require.Len(t, quarantined, 1)
	require.EqualValues(t, 1, quarantined[0]["records"])
	require.FileExists(t, quarantined[0]["file"].(string))
	require.False(t, f.hasKey(primary, "tail"))
	require.True(t, f.hasKey(primary, "other"))
}

func TestStandby_LeavesAndRejoinsInSyncSet(t *testing.T) {
	for name, fault := range map[string]struct {
		inject, restore func(f *fixture, name string)
	}{
		"killed": {func(f *fixture, name string) { f.kill(name) }, func(f *fixture, name string) { f.start(name) }},
		"frozen": {(*fixture).freeze, (*fixture).unfreeze},
	} {
		t.Run(name, func(t *testing.T) {
			f := startCluster(t)
			f.startLoad()
			primary, standby := f.roles()
			fault.inject(f, standby)
			f.awaitInSync(primary)
			f.await(primary+" reports that it is alone", func() bool { return f.mapReport(primary).State == "primary-alone" })
			f.awaitWrites(20)
			fault.restore(f, standby)
			f.awaitInSync("app1", "app2")
			f.awaitWrites(20)
			f.stopLoad()
			f.checkConsistency()
		})
	}
}

func TestFailover_RejectsStaleStandby(t *testing.T) {
	f := startCluster(t)
	f.startLoad()
	primary, standby := f.roles()
	f.kill(standby)
	f.awaitInSync(primary)
	f.awaitWrites(20)
	f.kill(primary)
	f.stopLoad()
	f.start(standby)
	f.awaitFailoverBlocked(primary + " is down")
	f.requireNoFailover()
	f.start(primary)
	f.awaitPrimary(primary)
	f.checkConsistency()
}

func TestFailover_RejectsFormerPrimary(t *testing.T) {
	f := startCluster(t)
	f.startLoad()
	primary, standby := f.roles()
	f.kill(primary)
	f.awaitTakeover(standby)
	f.awaitInSync(standby)
	f.awaitWrites(20)
	f.kill(standby)
	f.stopLoad()
	f.start(primary)
	f.awaitFailoverBlocked(standby + " is down")
	f.requireNoFailover()
	f.start(standby)
	f.awaitPrimary(standby)
	f.checkConsistency()
}

func TestFailover_SurvivesCrashDuringTakeover(t *testing.T) {
	f := startCluster(t, shortExpiry, withForwarders)
	f.startLoad()
	f.stopLoad()
	primary, standby := f.roles()
	// The monitor reaches the standby through probes and promotes it, but the standby cannot propose removing the
	// former primary.
	f.forwarders[standby+">m1"].Set(monitors, bothWays)
	f.kill(primary)
	f.awaitPromotion(standby)
	f.kill(standby)
	m := f.mapStatus()
	require.Equal(t, standby, m.Primary)
	require.Equal(t, f.Nodes(), m.InSync)
	f.forwarders[standby+">m1"].Break(monitors) // discard the standby's pending proposal
	f.forwarders[standby+">m1"].Set(monitors, noCut)
	f.start(primary)
	f.awaitPrimary(primary)
	require.Greater(t, f.mapStatus().Epoch, m.Epoch)
	f.start(standby)
	f.checkConsistency()
}

// All nodes crash together and restart in every order, with and without the monitor.
func TestRestart_AllNodesInAnyOrder(t *testing.T) {
	f := startCluster(t)
	for _, order := range [][]string{
		{"primary", "standby"},
		{"standby", "primary"},
		{"standby", "m1", "primary"},
		{"primary", "standby", "m1"},
	} {
		f.startLoad()
		names := map[string]string{"primary": f.mapStatus().Primary, "standby": f.standby(), "m1": "m1"}
		for _, target := range []string{"m1", "primary", "standby"} {
			if slices.Contains(order, target) {
				f.kill(names[target])
			}
		}
		for _, target := range order {
			f.start(names[target])
		}
		f.awaitInSync("app1", "app2")
		f.awaitWrites(20)
		f.stopLoad()
		f.checkConsistency() // writes absent now must not reappear later
	}
	f.startLoad()
	f.stopLoad()
	f.checkConsistency()
}
