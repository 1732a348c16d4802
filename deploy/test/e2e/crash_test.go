package e2e

import (
	"net/http"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// This is the failover that the short size tests on every machine.
func TestAKilledPrimaryIsReplaced(t *testing.T) {
	f := startClusterAtBothSizes(t)
	f.write()
	verify := f.ticking()
	f.replace(func(name string) { f.kill(name) }, func(name string) { f.start(name) })
	f.awaitInSync("app1", "app2")
	f.moreAcknowledged(50)
	verify()
	f.noneFailed()
}

func TestAPrimaryThatRestartsAtOnceBeginsANewEpoch(t *testing.T) {
	f := startCluster(t)
	f.write()
	for range 3 {
		before := f.mapStatus()
		f.kill(before.Primary)
		f.start(before.Primary)
		f.await("another epoch begins", func() bool { return f.mapStatus().Epoch > before.Epoch })
		f.awaitInSync("app1", "app2")
		f.moreAcknowledged(20)
	}
	f.rest()
	f.settled()
}

func TestAPrimaryThatRestartsEmptyIsNeverTrusted(t *testing.T) {
	f := startCluster(t)
	f.write()
	primary, standby := f.roles()
	old, err := f.Heartbeat(t.Context(), primary)
	require.NoError(t, err)
	f.kill(primary)
	f.wipe(primary)
	f.start(primary)
	f.awaitTakeover(standby)
	f.awaitInSync("app1", "app2")
	f.moreAcknowledged(20)
	f.rest()
	f.settled()
	fresh, err := f.Heartbeat(t.Context(), primary)
	require.NoError(t, err)
	require.NotEqual(t, old.UUID, fresh.UUID)
	require.Empty(t, f.said(primary, 0, "journal is corrupt, waiting for removal from the in-sync set"))
}

func TestAStandbyThatRestartsEmptyIsNeverPromoted(t *testing.T) {
	f := startCluster(t)
	f.write()
	f.rest()
	primary, standby := f.roles()
	f.kill("m1", primary, standby) // the monitor first, so that it promotes nobody meanwhile
	f.wipe(standby)
	f.start("m1", standby)
	f.await("the empty "+standby+" is admitted", func() bool {
		return f.client("node", "admit", standby, "--confirm-stopped").code == 0
	})
	f.awaitRejected(primary + " is down")
	f.staysRejected()
	require.Zero(t, f.status(standby).Position.Seq)
	f.start(primary)
	f.awaitPrimary(primary)
	f.settled()
}

func TestATailThatNobodyElseHadIsSetAside(t *testing.T) {
	f := startCluster(t, links)
	f.write()
	f.rest()
	primary, standby := f.roles()
	require.Equal(t, http.StatusNoContent, f.put(soon, f.URL(primary), "first", "x")) // the node learns how to number its writes
	f.awaitQuiet()
	before := f.status(primary).Position
	f.kill("m1") // without it the standby stays in the in-sync set, however long the write waits for it
	f.cutPeers()
	response := make(chan int, 1)
	go func() { response <- f.put(patience, f.URL(primary), "tail", "lost") }()
	f.await(primary+" has the write", func() bool { return f.status(primary).Position.Seq == before.Seq+1 })
	f.kill(primary)
	require.NotContains(t, success, <-response)
	f.start("m1")
	f.awaitTakeover(standby)
	f.healPeers()
	require.Equal(t, 204, f.put(soon, f.MonitorURL(), "other", "kept"))
	f.start(primary)
	f.settled()
	aside := f.said(primary, 0, "quarantined divergent records")
	require.Len(t, aside, 1)
	require.EqualValues(t, 1, aside[0]["records"])
	require.FileExists(t, aside[0]["file"].(string))
	require.False(t, f.has(primary, "tail"))
	require.True(t, f.has(primary, "other"))
}

func TestAStandbyThatDiesIsLeftOutAndTakenBack(t *testing.T) {
	for name, blow := range map[string]struct {
		hit, restore func(f *fixture, name string)
	}{
		"killed": {func(f *fixture, name string) { f.kill(name) }, func(f *fixture, name string) { f.start(name) }},
		"frozen": {(*fixture).freeze, (*fixture).thaw},
	} {
		t.Run(name, func(t *testing.T) {
			f := startCluster(t)
			f.write()
			primary, standby := f.roles()
			blow.hit(f, standby)
			f.awaitInSync(primary)
			f.await(primary+" says that it is alone", func() bool { return f.status(primary).State == "primary-alone" })
			f.moreAcknowledged(20)
			blow.restore(f, standby)
			f.awaitInSync("app1", "app2")
			f.moreAcknowledged(20)
			f.rest()
			f.settled()
		})
	}
}

func TestAStandbyThatMissedWritesIsNotPromoted(t *testing.T) {
	f := startCluster(t)
	f.write()
	primary, standby := f.roles()
	f.kill(standby)
	f.awaitInSync(primary)
	f.moreAcknowledged(20)
	f.kill(primary)
	f.rest()
	f.start(standby)
	f.awaitRejected(primary + " is down")
	f.staysRejected()
	f.start(primary)
	f.awaitPrimary(primary)
	f.settled()
}

func TestAFormerPrimaryThatMissedWritesIsNotPromoted(t *testing.T) {
	f := startCluster(t)
	f.write()
	primary, standby := f.roles()
	f.kill(primary)
	f.awaitTakeover(standby)
	f.awaitInSync(standby)
	f.moreAcknowledged(20)
	f.kill(standby)
	f.rest()
	f.start(primary)
	f.awaitRejected(standby + " is down")
	f.staysRejected()
	f.start(standby)
	f.awaitPrimary(standby)
	f.settled()
}

func TestATakeoverThatDiesHalfWayLocksNobodyOut(t *testing.T) {
	f := startCluster(t, quickExpiry, links)
	f.write()
	f.rest()
	primary, standby := f.roles()
	// The monitor hears the standby through its own probes and orders it to take over,
	// but the standby cannot ask for the primary to be removed.
	f.ways[standby+">m1"].Set(monitors, bothWays)
	f.kill(primary)
	f.awaitPromotion(standby)
	f.kill(standby)
	g := f.mapStatus()
	require.Equal(t, standby, g.Primary)
	require.Equal(t, f.Nodes(), g.InSync)
	f.ways[standby+">m1"].Break(monitors) // what the standby asked for is lost with it
	f.ways[standby+">m1"].Set(monitors, noCut)
	f.start(primary)
	f.awaitPrimary(primary)
	require.Greater(t, f.mapStatus().Epoch, g.Epoch)
	f.start(standby)
	f.settled()
}

// All nodes die together, and return in every order, with the monitor and without it.
func TestAllDieTogether(t *testing.T) {
	f := startCluster(t)
	for _, order := range [][]string{
		{"primary", "standby"},
		{"standby", "primary"},
		{"standby", "m1", "primary"},
		{"primary", "standby", "m1"},
	} {
		f.write()
		names := map[string]string{"primary": f.mapStatus().Primary, "standby": f.standby(), "m1": "m1"}
		for _, who := range []string{"m1", "primary", "standby"} {
			if slices.Contains(order, who) {
				f.kill(names[who])
			}
		}
		for _, who := range order {
			f.start(names[who])
		}
		f.awaitInSync("app1", "app2")
		f.moreAcknowledged(20)
		f.rest()
		f.settled() // what is not there now must not come back with the next writes
	}
	f.write()
	f.rest()
	f.settled()
}
