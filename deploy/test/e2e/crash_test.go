package e2e

import (
	"net/http"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
)

// This is the failover that the short size tests on every machine.
func TestAKilledPrimaryIsReplaced(t *testing.T) {
	s := tellAtBothSizes(t)
	s.write()
	judge := s.ticking()
	s.replace(func(name string) { s.kill(name) }, func(name string) { s.start(name) })
	s.awaitInSync("app1", "app2")
	s.moreAcknowledged(50)
	judge()
	s.noneFailed()
}

func TestAPrimaryThatRestartsAtOnceBeginsANewEpoch(t *testing.T) {
	s := tell(t)
	s.write()
	for range 3 {
		before := s.mapView()
		s.kill(before.Primary)
		s.start(before.Primary)
		s.await("another epoch begins", func() bool { return s.mapView().Epoch > before.Epoch })
		s.awaitInSync("app1", "app2")
		s.moreAcknowledged(20)
	}
	s.rest()
	s.settled()
}

func TestAPrimaryThatRestartsEmptyIsNeverTrusted(t *testing.T) {
	s := tell(t)
	s.write()
	primary, standby := s.roles()
	old, err := s.Heartbeat(t.Context(), primary)
	require.NoError(t, err)
	s.kill(primary)
	s.wipe(primary)
	s.start(primary)
	s.awaitTakeover(standby)
	s.awaitInSync("app1", "app2")
	s.moreAcknowledged(20)
	s.rest()
	s.settled()
	fresh, err := s.Heartbeat(t.Context(), primary)
	require.NoError(t, err)
	require.NotEqual(t, old.UUID, fresh.UUID)
	require.Empty(t, s.said(primary, 0, "the journal is corrupt, waiting until this replica is removed from the in-sync set"))
}

func TestAStandbyThatRestartsEmptyIsNeverPromoted(t *testing.T) {
	s := tell(t)
	s.write()
	s.rest()
	primary, standby := s.roles()
	s.kill("m1", primary, standby) // the monitor first, so that it promotes nobody meanwhile
	s.wipe(standby)
	s.start("m1", standby)
	s.awaitRefused(primary + " is down")
	s.staysRefused()
	require.Zero(t, s.status(standby).Position.Seq)
	s.start(primary)
	s.awaitPrimary(primary)
	s.settled()
}

func TestATailThatNobodyElseHadIsSetAside(t *testing.T) {
	s := tell(t, links)
	s.write()
	s.rest()
	primary, standby := s.roles()
	require.Equal(t, http.StatusNoContent, s.put(soon, s.Node(primary), "first", "x")) // the node learns how to number its writes
	s.awaitQuiet()
	before := s.status(primary).Position
	s.kill("m1") // without it the standby stays in the in-sync set, however long the write waits for it
	s.cutPeers()
	answer := make(chan int, 1)
	go func() { answer <- s.put(patience, s.Node(primary), "tail", "lost") }()
	s.await(primary+" has the write", func() bool { return s.status(primary).Position.Seq == before.Seq+1 })
	s.kill(primary)
	require.NotContains(t, success, <-answer)
	s.start("m1")
	s.awaitTakeover(standby)
	s.healPeers()
	require.Equal(t, 204, s.put(soon, s.Monitor(), "other", "kept"))
	s.start(primary)
	s.settled()
	aside := s.said(primary, 0, "records that the primary does not have were set aside")
	require.Len(t, aside, 1)
	require.EqualValues(t, 1, aside[0]["records"])
	require.FileExists(t, aside[0]["file"].(string))
	require.False(t, s.has(primary, "tail"))
	require.True(t, s.has(primary, "other"))
}

func TestAStandbyThatDiesIsLeftOutAndTakenBack(t *testing.T) {
	for name, blow := range map[string]struct {
		hit, restore func(s *story, name string)
	}{
		"killed": {func(s *story, name string) { s.kill(name) }, func(s *story, name string) { s.start(name) }},
		"frozen": {(*story).freeze, (*story).thaw},
	} {
		t.Run(name, func(t *testing.T) {
			s := tell(t)
			s.write()
			primary, standby := s.roles()
			blow.hit(s, standby)
			s.awaitInSync(primary)
			s.await(primary+" says that it is alone", func() bool { return s.status(primary).State == "primary-alone" })
			s.moreAcknowledged(20)
			blow.restore(s, standby)
			s.awaitInSync("app1", "app2")
			s.moreAcknowledged(20)
			s.rest()
			s.settled()
		})
	}
}

func TestAStandbyThatMissedWritesIsNotPromoted(t *testing.T) {
	s := tell(t)
	s.write()
	primary, standby := s.roles()
	s.kill(standby)
	s.awaitInSync(primary)
	s.moreAcknowledged(20)
	s.kill(primary)
	s.rest()
	s.start(standby)
	s.awaitRefused(primary + " is down")
	s.staysRefused()
	s.start(primary)
	s.awaitPrimary(primary)
	s.settled()
}

func TestAFormerPrimaryThatMissedWritesIsNotPromoted(t *testing.T) {
	s := tell(t)
	s.write()
	primary, standby := s.roles()
	s.kill(primary)
	s.awaitTakeover(standby)
	s.awaitInSync(standby)
	s.moreAcknowledged(20)
	s.kill(standby)
	s.rest()
	s.start(primary)
	s.awaitRefused(standby + " is down")
	s.staysRefused()
	s.start(standby)
	s.awaitPrimary(standby)
	s.settled()
}

func TestATakeoverThatDiesHalfWayLocksNobodyOut(t *testing.T) {
	s := tell(t, quickExpiry, links)
	s.write()
	s.rest()
	primary, standby := s.roles()
	// The monitor hears the standby through its own probes and orders it to take over,
	// but the standby cannot ask for the primary to be removed.
	s.ways[standby+">m1"].Set(monitors, bothWays)
	s.kill(primary)
	s.awaitPromotion(standby)
	s.kill(standby)
	g := s.mapView()
	require.Equal(t, standby, g.Primary)
	require.Equal(t, s.Nodes(), g.InSync)
	s.ways[standby+">m1"].Break(monitors) // what the standby asked for is lost with it
	s.ways[standby+">m1"].Set(monitors, noCut)
	s.start(primary)
	s.awaitPrimary(primary)
	require.Greater(t, s.mapView().Epoch, g.Epoch)
	s.start(standby)
	s.settled()
}

// All nodes die together, and return in every order, with the monitor and without it.
func TestAllDieTogether(t *testing.T) {
	s := tell(t)
	for _, order := range [][]string{
		{"primary", "standby"},
		{"standby", "primary"},
		{"standby", "m1", "primary"},
		{"primary", "standby", "m1"},
	} {
		s.write()
		names := map[string]string{"primary": s.mapView().Primary, "standby": s.standby(), "m1": "m1"}
		for _, who := range []string{"m1", "primary", "standby"} {
			if slices.Contains(order, who) {
				s.kill(names[who])
			}
		}
		for _, who := range order {
			s.start(names[who])
		}
		s.awaitInSync("app1", "app2")
		s.moreAcknowledged(20)
		s.rest()
		s.settled() // what is not there now must not come back with the next writes
	}
	s.write()
	s.rest()
	s.settled()
}
