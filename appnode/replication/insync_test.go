package replication

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// respondFor advances time by d while a standby acknowledges all records and read-index rounds.
func (f *fixture) respondFor(c ConnID, d time.Duration) {
	f.t.Helper()
	for range d / (10 * ms) {
		f.advance(10 * ms)
		f.ack(c, f.r.Last().Seq)
		f.r.Primary().HandleRoundAck(c, f.r.AcceptedEpoch(), f.r.Primary().LatestRound())
	}
}

func TestAddition_RequestedOnceCaughtUp(t *testing.T) {
	s := servingPrimary(t, "A")
	s.write(3)
	s.connect(1, "B")
	s.requireNoProposal()
	require.Equal(t, []protocol.UUID{"A"}, s.r.Primary().MaximalSet(), "B has not acknowledged anything")
	s.r.Primary().HandleAck(1, 1, Ack{Seq: 2, LagBytes: 1<<20 + 1}, s.now)
	s.maybeRunEffects()
	require.Equal(t, []protocol.UUID{"A"}, s.r.Primary().MaximalSet(), "B is far behind")
	s.ack(1, 3)
	require.Equal(t, []protocol.UUID{"A", "B"}, s.r.Primary().MaximalSet(), "B is near the tail, so it enters the maximal set")
	s.requireNoProposal()
	s.write(1)
	require.Equal(t, protocol.Seq(4), s.r.Commit(), "the commit seq waits for B")
	s.ack(1, 4)
	c := s.requireProposed("A", "B")
	require.Equal(t, protocol.ChangeInSync{
		Version: 1, Epoch: 1, Primary: replicaID("A", 1), InSync: []protocol.UUID{"A", "B"},
		Added: []protocol.ReplicaIncarnation{replicaID("B", 1)}, Cause: protocol.CauseCaughtUp,
	}, c)
	require.Equal(t, protocol.Seq(4), s.r.Commit())
	s.applyConfig(newConfig(2, 1, replicaID("A", 1), "A", "B"))
	s.ack(1, 5)
	require.Equal(t, protocol.Seq(5), s.r.Commit())
	s.requireNoProposal()
}

func TestAddition_SkipsIneligibleStandbys(t *testing.T) {
	for name, disqualify := range map[string]func(s *fixture){
		"a replica that is leaving": func(s *fixture) {
			r := newConfig(2, 1, replicaID("A", 1), "A")
			r.Leaving = []protocol.UUID{"B"}
			s.applyConfig(r)
		},
		"a former member": func(s *fixture) {
			r := newConfig(2, 1, replicaID("A", 1), "A")
			r.Members = []protocol.UUID{"A", "C"}
			s.applyConfig(r)
		},
		"a faulty standby":       func(s *fixture) { s.r.Primary().HandleFault(1, 1, "disk_full", s.now) },
		"a disconnected standby": func(s *fixture) { s.disconnect(1) },
	} {
		t.Run(name, func(t *testing.T) {
			s := servingPrimary(t, "A")
			s.connect(1, "B")
			disqualify(s)
			s.ack(1, 1)
			s.advance(time.Second)
			s.requireNoProposal()
			require.Equal(t, []protocol.UUID{"A"}, s.r.Primary().MaximalSet())
		})
	}
}

// A frozen standby's connection stays open for a while after its removal. It must not re-enter the maximal in-sync set
// until it responds, or writes would block on it again.
func TestAddition_SkipsFrozenStandby(t *testing.T) {
	s := servingPrimary(t, "A")
	s.catchUp("B")
	s.applyConfig(newConfig(2, 1, replicaID("A", 1), "A", "B"))
	s.r.Primary().BeginRound(s.now)
	s.advance(500 * ms)
	require.Equal(t, protocol.CauseOverdue, s.requireProposed("A").Cause)
	s.applyConfig(newConfig(3, 1, replicaID("A", 1), "A"))
	s.advance(2 * time.Second)
	s.requireNoProposal()
	require.Equal(t, []protocol.UUID{"A"}, s.r.Primary().MaximalSet())
	s.r.Primary().HandleRoundAck(1, 1, s.r.Primary().LatestRound())
	s.advance(10 * ms)
	s.requireProposed("A", "B")
}

func TestAddition_WaitsUntilPrimaryServes(t *testing.T) {
	s := newFixture(t, replicaID("A", 2), PersistentState{
		Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 5}, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}},
	})
	s.applyConfig(newConfig(4, 2, replicaID("A", 2), "A", "B"))
	s.write(1)
	s.connect(2, "C")
	s.ack(2, 6)
	s.advance(100 * ms)
	s.requireNoProposal()
	require.ElementsMatch(t, []protocol.UUID{"A", "B"}, s.r.Primary().MaximalSet())
	s.connect(1, "B")
	s.ack(1, 6)
	s.requireProposed("A", "B", "C")
}

func TestAddition_KeepsOneRequestOutstanding(t *testing.T) {
	s := servingPrimary(t, "A")
	s.catchUp("B")
	s.respondFor(1, 90*ms)
	s.requireNoProposal()
	s.respondFor(1, 20*ms)
	s.requireProposed("A", "B") // retried after 100ms
	// When C connects too, a single request must add both on the same version.
	s.connect(2, "C")
	s.ack(2, 1)
	c := s.requireProposed("A", "B", "C")
	require.Equal(t, protocol.Version(1), c.Version)
	s.applyConfig(newConfig(2, 1, replicaID("A", 1), "A", "B"))
	require.Equal(t, protocol.Version(2), s.requireProposed("A", "B", "C").Version)
	s.applyConfig(newConfig(3, 1, replicaID("A", 1), "A", "B", "C"))
	s.requireNoProposal()
}

// Until its addition is proposed, an entering standby may hold back the commit seq only for a limited time.
func TestEntering_EndsAfterAckTimeout(t *testing.T) {
	s := servingPrimary(t, "A")
	s.write(3)
	s.connect(1, "B")
	s.ack(1, 2) // near the tail but below the commit seq
	s.write(1)
	s.advance(490 * ms)
	require.Equal(t, []protocol.UUID{"A", "B"}, s.r.Primary().MaximalSet())
	require.Equal(t, protocol.Seq(4), s.r.Commit())
	s.advance(10 * ms)
	require.Equal(t, []protocol.UUID{"A"}, s.r.Primary().MaximalSet())
	require.Equal(t, protocol.Seq(5), s.r.Commit(), "the commit seq advances")
	s.requireNoProposal()
	s.ack(1, 5)
	s.requireNoProposal()
	s.advance(980 * ms)
	s.ack(1, 5)
	s.requireNoProposal()
	s.advance(20 * ms)
	s.requireProposed("A", "B") // the only proposal throughout
}

func TestEntering_TimeoutStopsAfterRequest(t *testing.T) {
	s := servingPrimary(t, "A")
	s.catchUp("B")
	s.respondFor(1, time.Minute)
	require.Equal(t, []protocol.UUID{"A", "B"}, s.r.Primary().MaximalSet())
	s.appendRecords(1)
	s.sync()
	require.Equal(t, protocol.Seq(1), s.r.Commit())
	s.requireProposed("A", "B") // the only proposal throughout
}

func TestMaximalSet_DropsStandbyDisconnectedBeforeRequest(t *testing.T) {
	for name, disconnect := range map[string]func(s *fixture){
		"the connection closes":       func(s *fixture) { s.disconnect(1) },
		"the connection is replaced":  func(s *fixture) { s.connect(7, "B") },
		"the standby reports a fault": func(s *fixture) { s.r.Primary().HandleFault(1, 1, "disk_full", s.now); s.maybeRunEffects() },
	} {
		t.Run(name, func(t *testing.T) {
			s := servingPrimary(t, "A")
			s.write(3)
			s.connect(1, "B")
			s.ack(1, 2)
			s.write(1)
			require.Equal(t, []protocol.UUID{"A", "B"}, s.r.Primary().MaximalSet())
			require.Equal(t, protocol.Seq(4), s.r.Commit())
			disconnect(s)
			require.Equal(t, []protocol.UUID{"A"}, s.r.Primary().MaximalSet())
			require.Equal(t, protocol.Seq(5), s.r.Commit(), "the commit seq no longer waits for B")
			s.requireNoProposal()
		})
	}
}

// A proposed addition may still be accepted, so only a new configuration can drop the standby from the maximal in-sync
// set.
func TestMaximalSet_KeepsStandbyDisconnectedAfterRequest(t *testing.T) {
	s := servingPrimary(t, "A")
	s.catchUp("B")
	s.disconnect(1)
	require.Equal(t, protocol.CauseAbandoned, s.requireProposed("A").Cause)
	s.write(1)
	s.advance(time.Minute)
	require.Equal(t, []protocol.UUID{"A", "B"}, s.r.Primary().MaximalSet())
	require.Equal(t, protocol.Seq(1), s.r.Commit())
	require.Equal(t, protocol.Version(1), s.requireProposed("A").Version, "abandoning must use the same version")
	s.applyConfig(newConfig(2, 1, replicaID("A", 1), "A"))
	require.Equal(t, []protocol.UUID{"A"}, s.r.Primary().MaximalSet())
	require.Equal(t, protocol.Seq(2), s.r.Commit())
	s.requireNoProposal()
}

func TestAddition_CommitsAfterBeingAbandoned(t *testing.T) {
	s := servingPrimary(t, "A")
	s.catchUp("B")
	s.disconnect(1)
	s.write(1)
	s.requireProposed("A")
	s.applyConfig(newConfig(2, 1, replicaID("A", 1), "A", "B"))
	require.Equal(t, protocol.Seq(1), s.r.Commit())
	s.advance(60 * ms)
	require.Equal(t, protocol.Version(2), s.requireProposed("A").Version)
	s.applyConfig(newConfig(3, 1, replicaID("A", 1), "A"))
	require.Equal(t, protocol.Seq(2), s.r.Commit())
}

func TestRemoval_Triggers(t *testing.T) {
	t.Run("an ack times out after 500ms", func(t *testing.T) {
		s := servingPrimary(t, "A", "B")
		s.advance(10 * time.Second) // idle, so nothing is outstanding
		s.requireNoProposal()
		s.write(1)
		s.requireRemovedAfter(500*ms, protocol.CauseOverdue, "A")
		require.Equal(t, protocol.Seq(1), s.r.Commit(), "commits wait until the removal is committed")
		s.applyConfig(newConfig(2, 1, replicaID("A", 1), "A"))
		require.Equal(t, protocol.Seq(2), s.r.Commit())
	})
	t.Run("each ack timeout starts at its append", func(t *testing.T) {
		s := servingPrimary(t, "A", "B")
		for range 40 {
			s.write(1)
			s.advance(20 * ms)
			s.ack(1, s.r.Last().Seq)
		}
		s.requireNoProposal()
	})
	t.Run("a round times out after 500ms", func(t *testing.T) {
		s := servingPrimary(t, "A", "B")
		s.r.Primary().BeginRound(s.now)
		s.requireRemovedAfter(500*ms, protocol.CauseOverdue, "A")
	})
	t.Run("a confirmed round does not time out", func(t *testing.T) {
		s := servingPrimary(t, "A", "B")
		s.r.Primary().BeginRound(s.now)
		s.r.Primary().HandleRoundAck(1, 1, 1)
		s.advance(2 * time.Second)
		s.requireNoProposal()
	})
	t.Run("an ack does not confirm a round", func(t *testing.T) {
		s := servingPrimary(t, "A", "B")
		s.r.Primary().BeginRound(s.now)
		s.write(1)
		s.ack(1, 2)
		s.requireRemovedAfter(500*ms, protocol.CauseOverdue, "A")
	})
	t.Run("a confirmed round is not an ack", func(t *testing.T) {
		s := servingPrimary(t, "A", "B")
		s.write(1)
		s.r.Primary().BeginRound(s.now)
		s.r.Primary().HandleRoundAck(1, 1, 1)
		s.requireRemovedAfter(500*ms, protocol.CauseOverdue, "A")
	})
	t.Run("disconnected for 50ms", func(t *testing.T) {
		s := servingPrimary(t, "A", "B")
		s.advance(time.Second)
		s.disconnect(1)
		s.requireRemovedAfter(50*ms, protocol.CauseDisconnected, "A")
	})
	t.Run("reconnected within 50ms", func(t *testing.T) {
		s := servingPrimary(t, "A", "B")
		s.disconnect(1)
		s.advance(40 * ms)
		s.connect(7, "B")
		s.advance(time.Second)
		s.requireNoProposal()
	})
	t.Run("steadily slow, but within the timeout", func(t *testing.T) {
		s := servingPrimary(t, "A", "B")
		for range 20 {
			s.write(1)
			s.advance(450 * ms)
			s.ack(1, s.r.Last().Seq)
		}
		s.requireNoProposal()
	})
	t.Run("fault", func(t *testing.T) {
		s := servingPrimary(t, "A", "B")
		s.r.Primary().HandleFault(1, 0, "disk_full", s.now)
		s.r.Primary().HandleFault(9, 1, "disk_full", s.now)
		require.False(t, s.r.HasEffects())
		s.r.Primary().HandleFault(1, 1, "disk_full", s.now)
		s.maybeRunEffects()
		require.Equal(t, "disk_full", s.requireProposed("A").Note)
	})
	t.Run("leaving", func(t *testing.T) {
		s := servingPrimary(t, "A", "B")
		r := newConfig(2, 1, replicaID("A", 1), "A", "B")
		r.Leaving = []protocol.UUID{"B"}
		s.applyConfig(r)
		require.Equal(t, protocol.CauseLeaving, s.requireProposed("A").Cause)
	})
	t.Run("not a member", func(t *testing.T) {
		s := servingPrimary(t, "A", "B")
		r := newConfig(2, 1, replicaID("A", 1), "A", "B")
		r.Members = []protocol.UUID{"A", "C"}
		s.applyConfig(r)
		require.Equal(t, protocol.CauseNotMember, s.requireProposed("A").Cause)
	})
	t.Run("a down mark is ignored for a connected standby", func(t *testing.T) {
		s := servingPrimary(t, "A", "B")
		r := newConfig(2, 1, replicaID("A", 1), "A", "B")
		r.Down = []protocol.UUID{"B"}
		s.applyConfig(r)
		s.requireNoProposal()
	})
}

// After a promotion, the new primary removes replicas marked as down immediately and unresponsive ones after 500ms, and
// then serves.
func TestNewPrimary_RemovesAbsentStandbys(t *testing.T) {
	r := newConfig(4, 2, replicaID("B", 1), "A", "B", "C")
	r.Down = []protocol.UUID{"A"}
	s := newFixture(t, replicaID("B", 1), PersistentState{
		Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 5}, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}},
	})
	s.applyConfig(r)
	require.Equal(t, protocol.CauseDeclaredDown, s.requireProposed("B", "C").Cause)
	s.applyConfig(newConfig(5, 2, replicaID("B", 1), "B", "C"))
	s.write(1)
	s.requireRemovedAfter(500*ms, protocol.CauseOverdue, "B")
	require.False(t, s.r.Serving())
	s.applyConfig(newConfig(6, 2, replicaID("B", 1), "B"))
	require.True(t, s.r.Serving())
}

func TestAddition_BacksOffExponentially(t *testing.T) {
	s := servingPrimary(t, "A", "B")
	v := protocol.Version(1)
	record := func(set ...protocol.UUID) {
		v++
		s.applyConfig(newConfig(v, 1, replicaID("A", 1), set...))
	}
	c := ConnID(1)
	remove := func() {
		s.disconnect(c)
		s.advance(50 * ms)
		s.requireProposed("A")
		record("A")
	}
	returnsAfter := func(want time.Duration) {
		t.Helper()
		c++
		s.connect(c, "B")
		s.respondFor(c, want-60*ms)
		s.requireNoProposal()
		s.respondFor(c, 100*ms)
		s.requireProposed("A", "B")
		record("A", "B")
		s.executed = nil
	}
	for _, want := range []time.Duration{1, 2, 4, 8, 16, 32, 60, 60} {
		remove()
		returnsAfter(want * time.Second)
	}
	s.respondFor(c, 5*time.Minute-time.Second)
	remove()
	returnsAfter(time.Minute)
	s.respondFor(c, 5*time.Minute)
	remove()
	returnsAfter(time.Second)
}

func TestAddition_BackoffAfterRestart(t *testing.T) {
	for name, c := range map[string]struct {
		fail  func(*fixture, ConnID)
		waits []time.Duration // in seconds
	}{
		"killed": {(*fixture).disconnect, []time.Duration{1, 1, 1}},
		"timed out": {func(s *fixture, _ ConnID) {
			s.write(1)
			s.advance(450 * ms)
		}, []time.Duration{1, 2, 4}},
		"faulty": {func(s *fixture, conn ConnID) {
			s.r.Primary().HandleFault(conn, 1, "disk full", s.now)
			s.disconnect(conn)
		}, []time.Duration{1, 2, 4}},
	} {
		t.Run(name, func(t *testing.T) {
			s := servingPrimary(t, "A", "B")
			accept := func(set ...protocol.UUID) {
				s.requireProposed(set...)
				s.applyConfig(newConfig(s.r.MapConfig().Version+1, 1, replicaID("A", 1), set...))
				s.executed = nil
			}

			conn := connID("B")
			for _, wait := range c.waits {
				c.fail(s, conn)
				s.advance(50 * ms)
				accept("A")

				conn++
				s.hello(conn, Hello{UUID: "B", Incarnation: incarnation(uint64(conn)), Epoch: 1})
				s.respondFor(conn, wait*time.Second-60*ms)
				s.requireNoProposal()
				s.respondFor(conn, 100*ms)
				accept("A", "B")
			}
		})
	}
}

// After a suspension every response looks overdue, but may merely be unread, so all timeouts restart.
func TestSuspension_RestartsTimeouts(t *testing.T) {
	s := servingPrimary(t, "A", "B", "C")
	s.advance(100 * ms)
	s.write(1)
	s.r.Primary().BeginRound(s.now)
	s.disconnect(2)
	s.suspend(time.Minute)
	s.requireNoProposal()
	s.advance(40 * ms)
	s.requireNoProposal()
	s.advance(20 * ms)
	s.requireProposed("A", "B") // C had 50ms to reconnect
	s.applyConfig(newConfig(2, 1, replicaID("A", 1), "A", "B"))
	s.advance(420 * ms)
	s.requireNoProposal()
	s.advance(30 * ms)
	s.requireProposed("A")
}

// The first event after a suspension may come before the first tick.
func TestSuspension_RestartsTimeoutsBeforeFirstTick(t *testing.T) {
	for name, first := range map[string]func(s *fixture){
		"a connection closes":         func(s *fixture) { s.disconnect(2) },
		"a standby reports a fault":   func(s *fixture) { s.r.Primary().HandleFault(2, 1, "disk_full", s.now); s.maybeRunEffects() },
		"a configuration arrives":     func(s *fixture) { s.applyConfig(newConfig(2, 1, replicaID("A", 1), "A", "B", "C")) },
		"an out-of-sync standby acks": func(s *fixture) { s.ack(3, 1) },
	} {
		t.Run(name, func(t *testing.T) {
			s := servingPrimary(t, "A", "B", "C")
			s.r.config.Members = []protocol.UUID{"A", "B", "C", "D"}
			s.connect(3, "D")
			s.advance(100 * ms)
			s.write(1)
			s.r.Primary().BeginRound(s.now)
			s.executed = nil
			s.now = s.now.Add(time.Minute)
			first(s)
			for _, c := range s.proposals() {
				require.Contains(t, c.InSync, protocol.UUID("B"), c.Cause)
			}
			s.advance(430 * ms)
			for _, c := range s.proposals() {
				require.Contains(t, c.InSync, protocol.UUID("B"), c.Cause)
			}
			s.advance(100 * ms)
			last := s.proposals()
			require.NotEmpty(t, last)
			require.NotContains(t, last[len(last)-1].InSync, protocol.UUID("B"), "the timeout restarts on resume")
		})
	}
}

func TestAppendTimes_AreBounded(t *testing.T) {
	var a appendTimes
	for seq := protocol.Seq(1); seq <= 3*maxAppendTimes; seq++ {
		a.add(seq, testTime.Add(time.Duration(seq)))
	}
	require.Len(t, a.entries, maxAppendTimes)
	at, ok := a.oldestAfter(3*maxAppendTimes - 1)
	require.True(t, ok)
	require.False(t, at.After(testTime.Add(time.Duration(3*maxAppendTimes))), "a record may look older, never younger")
	a.discardUpTo(3 * maxAppendTimes)
	require.Empty(t, a.entries)
	_, ok = a.oldestAfter(0)
	require.False(t, ok)
}

// maintenanceConfig returns a configuration with A as the primary of epoch 1 and C in maintenance.
func maintenanceConfig(v protocol.Version, inSync ...protocol.UUID) protocol.MapConfig {
	r := newConfig(v, 1, replicaID("A", 1), inSync...)
	r.InMaintenance = []protocol.UUID{"C"}
	return r
}

func TestMaintenance_RemovesStandbyAndBlocksAddition(t *testing.T) {
	s := servingPrimary(t, "A", "C")
	s.applyConfig(maintenanceConfig(2, "A", "C"))
	require.Equal(t, protocol.CauseMaintenance, s.requireProposed("A").Cause)
	s.applyConfig(maintenanceConfig(3, "A"))
	s.respondFor(2, 5*time.Second)
	s.requireNoProposal()
	require.Equal(t, []protocol.UUID{"A"}, s.r.Primary().MaximalSet(), "C replicates but does not count")
	s.applyConfig(newConfig(4, 1, replicaID("A", 1), "A"))
	s.respondFor(2, 100*ms)
	s.requireProposed("A", "C")
}

// A standby that is put into maintenance while entering the maximal in-sync set must leave it immediately. Otherwise
// the primary would propose its addition and wait for it forever.
func TestMaintenance_DropsEnteringStandby(t *testing.T) {
	for name, excludingConfig := range map[string]func(v protocol.Version) protocol.MapConfig{
		"in maintenance": func(v protocol.Version) protocol.MapConfig { return maintenanceConfig(v, "A") },
		"no longer a member": func(v protocol.Version) protocol.MapConfig {
			r := newConfig(v, 1, replicaID("A", 1), "A")
			r.Members = []protocol.UUID{"A", "B"}
			return r
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := servingPrimary(t, "A")
			s.appendRecords(3)
			s.sync()
			s.connect(2, "C")
			s.ack(2, 1)
			require.Equal(t, []protocol.UUID{"A", "C"}, s.r.Primary().MaximalSet(), "C is behind and entering")
			s.applyConfig(excludingConfig(2))
			require.Equal(t, []protocol.UUID{"A"}, s.r.Primary().MaximalSet())
			s.ack(2, 4)
			s.advance(time.Second)
			s.requireNoProposal()
			s.write(1)
			require.Equal(t, protocol.Seq(5), s.r.Commit())
		})
	}
}

// A standby is put into maintenance while its addition is pending. The registry rejects the addition, and the primary
// must abandon it.
func TestMaintenance_AbandonsPendingAddition(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A")
	a := newPrimary(c, 1)
	add := a.catchUp("C")
	c.MustApply(registrytest.Maintenance("C", true))
	c.RequireRejected(problem.StaleVersion, registry.Command{ChangeInSync: &add})
	a.applyConfig(c.Config())
	a.respondFor(2, 5*time.Second)
	a.requireNoProposal()
	a.write(1)
	require.Equal(t, a.r.Last().Seq, a.r.Commit())
	c.MustApply(registrytest.Maintenance("C", false))
	a.applyConfig(c.Config())
	a.ack(2, a.r.Last().Seq)
	a.respondFor(2, 100*ms)
	commitChange(c, a, a.requireProposed("A", "C"))
}

func TestMaintenance_IsReportedInState(t *testing.T) {
	s := newFixture(t, replicaID("C", 1), PersistentState{})
	s.applyConfig(maintenanceConfig(2, "A", "C"))
	require.Equal(t, protocol.StateMaintenance, s.r.State())
	require.Equal(t, protocol.RoleStandby, s.r.Role(), "it keeps replicating")
	s.applyConfig(maintenanceConfig(3, "A"))
	require.Equal(t, protocol.StateMaintenance, s.r.State())
	s.applyConfig(newConfig(4, 1, replicaID("A", 1), "A"))
	require.Equal(t, protocol.StateCatchingUp, s.r.State())
	p := servingPrimary(t, "A", "B")
	r := newConfig(2, 1, replicaID("A", 1), "A", "B")
	r.InMaintenance = []protocol.UUID{"A"}
	p.applyConfig(r)
	require.Equal(t, protocol.StatePrimary, p.r.State(), "a primary serves until it is replaced")
}

func TestRemoval_WaitsForStandbyThatMakesProgress(t *testing.T) {
	for name, c := range map[string]struct {
		acks      int // 400 ms apart
		remaining time.Duration
	}{
		"progress stops":     {2, 500 * ms},
		"backlog is too old": {4, 400 * ms},
	} {
		t.Run(name, func(t *testing.T) {
			s := servingPrimary(t, "A", "B")
			seq := s.r.Last().Seq
			s.write(10)

			for range c.acks {
				s.advance(400 * ms)
				seq++
				s.ack(connID("B"), seq)
			}
			s.advance(c.remaining - 10*ms)
			s.ack(connID("B"), seq) // A repeated acknowledgement is no progress.
			s.requireNoProposal()

			s.advance(10 * ms)
			require.Equal(t, protocol.CauseOverdue, s.requireProposed("A").Cause)
		})
	}
}
