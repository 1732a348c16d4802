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

// answersFor makes a standby answer all confirms for d.
func (f *fixture) answersFor(c ConnID, d time.Duration) {
	f.t.Helper()
	for range d / (10 * ms) {
		f.passes(10 * ms)
		f.acks(c, f.r.Last().Seq)
		f.r.Primary().Confirmed(c, f.r.Accepted(), f.r.Primary().LatestRound())
	}
}

func TestStandbyThatHasCaughtUpIsAdded(t *testing.T) {
	s := primary(t, "A")
	s.writes(3)
	s.connects(1, "B")
	s.asksNothing()
	require.Equal(t, []protocol.UUID{"A"}, s.r.Primary().MaximalSet(), "it has said nothing of its disk")
	s.r.Primary().Acked(1, 1, Ack{Seq: 2, Behind: 1<<20 + 1}, s.now)
	s.then()
	require.Equal(t, []protocol.UUID{"A"}, s.r.Primary().MaximalSet(), "it is far from the tail")
	s.acks(1, 3)
	require.Equal(t, []protocol.UUID{"A", "B"}, s.r.Primary().MaximalSet(), "it is near the tail: it enters the view")
	s.asksNothing()
	s.writes(1)
	require.Equal(t, protocol.Seq(4), s.r.Commit(), "the commit seq holds still")
	s.acks(1, 4)
	c := s.asksFor("A", "B")
	require.Equal(t, protocol.ChangeInSync{Version: 1, Epoch: 1, Primary: of("A", 1), InSync: []protocol.UUID{"A", "B"}, Added: []protocol.ReplicaIncarnation{of("B", 1)}, Reason: "it has caught up"}, c)
	require.Equal(t, protocol.Seq(4), s.r.Commit())
	s.takes(configOf(2, 1, of("A", 1), "A", "B"))
	s.acks(1, 5)
	require.Equal(t, protocol.Seq(5), s.r.Commit())
	s.asksNothing()
}

func TestWhoIsNotAdded(t *testing.T) {
	for name, spoil := range map[string]func(s *fixture){
		"a replica that is leaving": func(s *fixture) {
			r := configOf(2, 1, of("A", 1), "A")
			r.Leaving = []protocol.UUID{"B"}
			s.takes(r)
		},
		"a former member": func(s *fixture) {
			r := configOf(2, 1, of("A", 1), "A")
			r.Members = []protocol.UUID{"A", "C"}
			s.takes(r)
		},
		"a standby in trouble":     func(s *fixture) { s.r.Primary().Fault(1, 1, "disk_full", s.now) },
		"a standby that went away": func(s *fixture) { s.breaks(1) },
	} {
		t.Run(name, func(t *testing.T) {
			s := primary(t, "A")
			s.connects(1, "B")
			spoil(s)
			s.acks(1, 1)
			s.passes(time.Second)
			s.asksNothing()
			require.Equal(t, []protocol.UUID{"A"}, s.r.Primary().MaximalSet())
		})
	}
}

// A frozen standby keeps its connection open for a while after its removal. It must not
// enter the view again before it answers, or writes would wait for it again.
func TestOneThatStandsStillStaysOut(t *testing.T) {
	s := primary(t, "A")
	s.joins("B")
	s.takes(configOf(2, 1, of("A", 1), "A", "B"))
	s.r.Primary().BeginRound(s.now)
	s.passes(500 * ms)
	require.Equal(t, "its answer is overdue", s.asksFor("A").Reason)
	s.takes(configOf(3, 1, of("A", 1), "A"))
	s.passes(2 * time.Second)
	s.asksNothing()
	require.Equal(t, []protocol.UUID{"A"}, s.r.Primary().MaximalSet())
	s.r.Primary().Confirmed(1, 1, s.r.Primary().LatestRound())
	s.passes(10 * ms)
	s.asksFor("A", "B")
}

func TestNobodyIsAddedBeforeThePrimaryServes(t *testing.T) {
	s := replicaOf(t, of("A", 2), Saved{Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 5}, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}})
	s.takes(configOf(4, 2, of("A", 2), "A", "B"))
	s.writes(1)
	s.connects(2, "C")
	s.acks(2, 6)
	s.passes(100 * ms)
	s.asksNothing()
	require.ElementsMatch(t, []protocol.UUID{"A", "B"}, s.r.Primary().MaximalSet())
	s.connects(1, "B")
	s.acks(1, 6)
	s.asksFor("A", "B", "C")
}

func TestOneRequestIsOutstanding(t *testing.T) {
	s := primary(t, "A")
	s.joins("B")
	s.answersFor(1, 90*ms)
	s.asksNothing()
	s.answersFor(1, 20*ms)
	s.asksFor("A", "B") // repeated after 100 ms
	// C connects too: one request must add both, on the same version.
	s.connects(2, "C")
	s.acks(2, 1)
	c := s.asksFor("A", "B", "C")
	require.Equal(t, protocol.Version(1), c.Version)
	s.takes(configOf(2, 1, of("A", 1), "A", "B"))
	require.Equal(t, protocol.Version(2), s.asksFor("A", "B", "C").Version)
	s.takes(configOf(3, 1, of("A", 1), "A", "B", "C"))
	s.asksNothing()
}

// An entering standby may hold the commit seq back only for a limited time, until its
// addition is requested.
func TestEntering_EndsAfterAckTimeout(t *testing.T) {
	s := primary(t, "A")
	s.writes(3)
	s.connects(1, "B")
	s.acks(1, 2) // near the end, but below the commit seq
	s.writes(1)
	s.passes(490 * ms)
	require.Equal(t, []protocol.UUID{"A", "B"}, s.r.Primary().MaximalSet())
	require.Equal(t, protocol.Seq(4), s.r.Commit())
	s.passes(10 * ms)
	require.Equal(t, []protocol.UUID{"A"}, s.r.Primary().MaximalSet())
	require.Equal(t, protocol.Seq(5), s.r.Commit(), "the commit seq moves on")
	s.asksNothing()
	s.acks(1, 5)
	s.asksNothing()
	s.passes(980 * ms)
	s.acks(1, 5)
	s.asksNothing()
	s.passes(20 * ms)
	s.asksFor("A", "B") // and nothing else all that time
}

func TestEnteringTimeDoesNotRunOnAfterTheAsking(t *testing.T) {
	s := primary(t, "A")
	s.joins("B")
	s.answersFor(1, time.Minute)
	require.Equal(t, []protocol.UUID{"A", "B"}, s.r.Primary().MaximalSet())
	s.appends(1)
	s.syncs()
	require.Equal(t, protocol.Seq(1), s.r.Commit())
	s.asksFor("A", "B") // and nothing else all that time
}

func TestBreakBeforeTheAskingLeavesTheView(t *testing.T) {
	for name, cut := range map[string]func(s *fixture){
		"the connection closes":   func(s *fixture) { s.breaks(1) },
		"another one takes over":  func(s *fixture) { s.connects(7, "B") },
		"it says it has trouble ": func(s *fixture) { s.r.Primary().Fault(1, 1, "disk_full", s.now); s.then() },
	} {
		t.Run(name, func(t *testing.T) {
			s := primary(t, "A")
			s.writes(3)
			s.connects(1, "B")
			s.acks(1, 2)
			s.writes(1)
			require.Equal(t, []protocol.UUID{"A", "B"}, s.r.Primary().MaximalSet())
			require.Equal(t, protocol.Seq(4), s.r.Commit())
			cut(s)
			require.Equal(t, []protocol.UUID{"A"}, s.r.Primary().MaximalSet())
			require.Equal(t, protocol.Seq(5), s.r.Commit(), "the commit seq waits for no standby any more")
			s.asksNothing()
		})
	}
}

// After the request, only a configuration removes the standby from the view: the
// request may still be accepted.
func TestBreakAfterTheAskingDoesNotLeaveTheView(t *testing.T) {
	s := primary(t, "A")
	s.joins("B")
	s.breaks(1)
	require.Equal(t, "an earlier request is given up", s.asksFor("A").Reason)
	s.writes(1)
	s.passes(time.Minute)
	require.Equal(t, []protocol.UUID{"A", "B"}, s.r.Primary().MaximalSet())
	require.Equal(t, protocol.Seq(1), s.r.Commit())
	require.Equal(t, protocol.Version(1), s.asksFor("A").Version, "given up only on the same version")
	s.takes(configOf(2, 1, of("A", 1), "A"))
	require.Equal(t, []protocol.UUID{"A"}, s.r.Primary().MaximalSet())
	require.Equal(t, protocol.Seq(2), s.r.Commit())
	s.asksNothing()
}

func TestAdditionThatWasGivenUpCommitsAfterAll(t *testing.T) {
	s := primary(t, "A")
	s.joins("B")
	s.breaks(1)
	s.writes(1)
	s.asksFor("A")
	s.takes(configOf(2, 1, of("A", 1), "A", "B"))
	require.Equal(t, protocol.Seq(1), s.r.Commit())
	s.passes(60 * ms)
	require.Equal(t, protocol.Version(2), s.asksFor("A").Version)
	s.takes(configOf(3, 1, of("A", 1), "A"))
	require.Equal(t, protocol.Seq(2), s.r.Commit())
}

func TestRemoval(t *testing.T) {
	t.Run("an acknowledgement is awaited for 500 ms", func(t *testing.T) {
		s := primary(t, "A", "B")
		s.passes(10 * time.Second) // idle: nothing is awaited
		s.asksNothing()
		s.writes(1)
		s.removedAfter(500*ms, "its answer is overdue", "A")
		require.Equal(t, protocol.Seq(1), s.r.Commit(), "it goes on alone only when the record says so")
		s.takes(configOf(2, 1, of("A", 1), "A"))
		require.Equal(t, protocol.Seq(2), s.r.Commit())
	})
	t.Run("a later acknowledgement is awaited from its own append on", func(t *testing.T) {
		s := primary(t, "A", "B")
		for range 40 {
			s.writes(1)
			s.passes(20 * ms)
			s.acks(1, s.r.Last().Seq)
		}
		s.asksNothing()
	})
	t.Run("a confirm is awaited for 500 ms", func(t *testing.T) {
		s := primary(t, "A", "B")
		s.r.Primary().BeginRound(s.now)
		s.removedAfter(500*ms, "its answer is overdue", "A")
	})
	t.Run("a confirm that was answered is not awaited", func(t *testing.T) {
		s := primary(t, "A", "B")
		s.r.Primary().BeginRound(s.now)
		s.r.Primary().Confirmed(1, 1, 1)
		s.passes(2 * time.Second)
		s.asksNothing()
	})
	t.Run("acknowledgements do not answer for confirms", func(t *testing.T) {
		s := primary(t, "A", "B")
		s.r.Primary().BeginRound(s.now)
		s.writes(1)
		s.acks(1, 2)
		s.removedAfter(500*ms, "its answer is overdue", "A")
	})
	t.Run("confirms do not answer for acknowledgements", func(t *testing.T) {
		s := primary(t, "A", "B")
		s.writes(1)
		s.r.Primary().BeginRound(s.now)
		s.r.Primary().Confirmed(1, 1, 1)
		s.removedAfter(500*ms, "its answer is overdue", "A")
	})
	t.Run("closed for 50 ms", func(t *testing.T) {
		s := primary(t, "A", "B")
		s.passes(time.Second)
		s.breaks(1)
		s.removedAfter(50*ms, "its connection closed and did not return", "A")
	})
	t.Run("closed, and back within 50 ms", func(t *testing.T) {
		s := primary(t, "A", "B")
		s.breaks(1)
		s.passes(40 * ms)
		s.connects(7, "B")
		s.passes(time.Second)
		s.asksNothing()
	})
	t.Run("steadily slow, but within the timeout", func(t *testing.T) {
		s := primary(t, "A", "B")
		for range 20 {
			s.writes(1)
			s.passes(450 * ms)
			s.acks(1, s.r.Last().Seq)
		}
		s.asksNothing()
	})
	t.Run("trouble", func(t *testing.T) {
		s := primary(t, "A", "B")
		s.r.Primary().Fault(1, 0, "disk_full", s.now)
		s.r.Primary().Fault(9, 1, "disk_full", s.now)
		require.False(t, s.r.Pending())
		s.r.Primary().Fault(1, 1, "disk_full", s.now)
		s.then()
		require.Equal(t, "disk_full", s.asksFor("A").Reason)
	})
	t.Run("leaving", func(t *testing.T) {
		s := primary(t, "A", "B")
		r := configOf(2, 1, of("A", 1), "A", "B")
		r.Leaving = []protocol.UUID{"B"}
		s.takes(r)
		require.Equal(t, "it is leaving", s.asksFor("A").Reason)
	})
	t.Run("no member", func(t *testing.T) {
		s := primary(t, "A", "B")
		r := configOf(2, 1, of("A", 1), "A", "B")
		r.Members = []protocol.UUID{"A", "C"}
		s.takes(r)
		require.Equal(t, "it is not a member any more", s.asksFor("A").Reason)
	})
	t.Run("a down mark says nothing of who has been here since", func(t *testing.T) {
		s := primary(t, "A", "B")
		r := configOf(2, 1, of("A", 1), "A", "B")
		r.Down = []protocol.UUID{"B"}
		s.takes(r)
		s.asksNothing()
	})
}

// A normal promotion: the new primary removes replicas that are marked as down at once,
// and silent ones after 500 ms. Then it serves.
func TestNewPrimaryRemovesWhoDoesNotCome(t *testing.T) {
	r := configOf(4, 2, of("B", 1), "A", "B", "C")
	r.Down = []protocol.UUID{"A"}
	s := replicaOf(t, of("B", 1), Saved{Accepted: 1, Last: protocol.Position{Epoch: 1, Seq: 5}, Boundaries: []protocol.Boundary{{Epoch: 1, First: 1}}})
	s.takes(r)
	require.Equal(t, "the monitor has declared it down", s.asksFor("B", "C").Reason)
	s.takes(configOf(5, 2, of("B", 1), "B", "C"))
	s.writes(1)
	s.removedAfter(500*ms, "its answer is overdue", "B")
	require.False(t, s.r.Serving())
	s.takes(configOf(6, 2, of("B", 1), "B"))
	require.True(t, s.r.Serving())
}

func TestBackOff(t *testing.T) {
	s := primary(t, "A", "B")
	v := protocol.Version(1)
	record := func(set ...protocol.UUID) {
		v++
		s.takes(configOf(v, 1, of("A", 1), set...))
	}
	c := ConnID(1)
	remove := func() {
		s.breaks(c)
		s.passes(50 * ms)
		s.asksFor("A")
		record("A")
	}
	returnsAfter := func(want time.Duration) {
		t.Helper()
		c++
		s.connects(c, "B")
		s.answersFor(c, want-60*ms)
		s.asksNothing()
		s.answersFor(c, 100*ms)
		s.asksFor("A", "B")
		record("A", "B")
		s.done = nil
	}
	for _, want := range []time.Duration{1, 2, 4, 8, 16, 32, 60, 60} {
		remove()
		returnsAfter(want * time.Second)
	}
	s.answersFor(c, 5*time.Minute-time.Second)
	remove()
	returnsAfter(time.Minute)
	s.answersFor(c, 5*time.Minute)
	remove()
	returnsAfter(time.Second)
}

// After a suspension every answer seems overdue. But answers may have arrived and not
// been read yet, so all waits begin again.
func TestSleptProcessCondemnsNobody(t *testing.T) {
	s := primary(t, "A", "B", "C")
	s.passes(100 * ms)
	s.writes(1)
	s.r.Primary().BeginRound(s.now)
	s.breaks(2)
	s.jumps(time.Minute)
	s.asksNothing()
	s.passes(40 * ms)
	s.asksNothing()
	s.passes(20 * ms)
	s.asksFor("A", "B") // C had 50 ms to return
	s.takes(configOf(2, 1, of("A", 1), "A", "B"))
	s.passes(420 * ms)
	s.asksNothing()
	s.passes(30 * ms)
	s.asksFor("A")
}

// The first event after a suspension may come before the first tick.
func TestSleptProcessCondemnsNobodyBeforeItsFirstTick(t *testing.T) {
	for name, first := range map[string]func(s *fixture){
		"a connection closes":   func(s *fixture) { s.breaks(2) },
		"a standby has trouble": func(s *fixture) { s.r.Primary().Fault(2, 1, "disk_full", s.now); s.then() },
		"a record comes":        func(s *fixture) { s.takes(configOf(2, 1, of("A", 1), "A", "B", "C")) },
		"a spare's word comes":  func(s *fixture) { s.acks(3, 1) },
	} {
		t.Run(name, func(t *testing.T) {
			s := primary(t, "A", "B", "C")
			s.r.config.Members = []protocol.UUID{"A", "B", "C", "D"}
			s.connects(3, "D")
			s.passes(100 * ms)
			s.writes(1)
			s.r.Primary().BeginRound(s.now)
			s.done = nil
			s.now = s.now.Add(time.Minute)
			first(s)
			for _, c := range s.asked() {
				require.Contains(t, c.InSync, protocol.UUID("B"), c.Reason)
			}
			s.passes(430 * ms)
			for _, c := range s.asked() {
				require.Contains(t, c.InSync, protocol.UUID("B"), c.Reason)
			}
			s.passes(100 * ms)
			last := s.asked()
			require.NotEmpty(t, last)
			require.NotContains(t, last[len(last)-1].InSync, protocol.UUID("B"), "it is awaited from the waking on")
		})
	}
}

func TestAppendTimesAreBounded(t *testing.T) {
	var a appendTimes
	for seq := protocol.Seq(1); seq <= 3*maxAppendTimes; seq++ {
		a.add(seq, wall.Add(time.Duration(seq)))
	}
	require.Len(t, a.entries, maxAppendTimes)
	at, ok := a.oldestAfter(3*maxAppendTimes - 1)
	require.True(t, ok)
	require.False(t, at.After(wall.Add(time.Duration(3*maxAppendTimes))), "a record may look older, never younger")
	a.forget(3 * maxAppendTimes)
	require.Empty(t, a.entries)
	_, ok = a.oldestAfter(0)
	require.False(t, ok)
}

// heldOut returns a configuration of A in epoch 1 in which C is held out.
func heldOut(v protocol.Version, inSync ...protocol.UUID) protocol.MapConfig {
	r := configOf(v, 1, of("A", 1), inSync...)
	r.InMaintenance = []protocol.UUID{"C"}
	return r
}

func TestHeldOutStandbyIsRemovedAndNotAdded(t *testing.T) {
	s := primary(t, "A", "C")
	s.takes(heldOut(2, "A", "C"))
	require.Equal(t, "it is in maintenance", s.asksFor("A").Reason)
	s.takes(heldOut(3, "A"))
	s.answersFor(2, 5*time.Second)
	s.asksNothing()
	require.Equal(t, []protocol.UUID{"A"}, s.r.Primary().MaximalSet(), "it follows, and does not count")
	s.takes(configOf(4, 1, of("A", 1), "A"))
	s.answersFor(2, 100*ms)
	s.asksFor("A", "C")
}

// A standby is held out while it enters the view. It must leave the view at once.
// Otherwise the primary would request its addition and wait for it forever.
func TestHeldOutWhileEnteringLeavesTheView(t *testing.T) {
	for name, without := range map[string]func(v protocol.Version) protocol.MapConfig{
		"held out": func(v protocol.Version) protocol.MapConfig { return heldOut(v, "A") },
		"no member any more": func(v protocol.Version) protocol.MapConfig {
			r := configOf(v, 1, of("A", 1), "A")
			r.Members = []protocol.UUID{"A", "B"}
			return r
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := primary(t, "A")
			s.appends(3)
			s.syncs()
			s.connects(2, "C")
			s.acks(2, 1)
			require.Equal(t, []protocol.UUID{"A", "C"}, s.r.Primary().MaximalSet(), "it is behind, and entering")
			s.takes(without(2))
			require.Equal(t, []protocol.UUID{"A"}, s.r.Primary().MaximalSet())
			s.acks(2, 4)
			s.passes(time.Second)
			s.asksNothing()
			s.writes(1)
			require.Equal(t, protocol.Seq(5), s.r.Commit())
		})
	}
}

// A standby is held out while its addition is requested. The registry refuses the
// addition, and the primary must give it up.
func TestAdditionSettlesWhenItIsHeldOut(t *testing.T) {
	c := registrytest.Bootstrapped(t, "A")
	a := leads(c, 1)
	add := a.joins("C")
	c.MustApply(registrytest.Maintenance("C", true))
	c.Rejects(problem.StaleVersion, registry.Command{ChangeInSync: &add})
	a.takes(c.Config())
	a.answersFor(2, 5*time.Second)
	a.asksNothing()
	a.writes(1)
	require.Equal(t, a.r.Last().Seq, a.r.Commit())
	c.MustApply(registrytest.Maintenance("C", false))
	a.takes(c.Config())
	a.acks(2, a.r.Last().Seq)
	a.answersFor(2, 100*ms)
	commits(c, a, a.asksFor("A", "C"))
}

func TestStateOfAHeldOutReplica(t *testing.T) {
	s := replicaOf(t, of("C", 1), Saved{})
	s.takes(heldOut(2, "A", "C"))
	require.Equal(t, protocol.StateMaintenance, s.r.State())
	require.Equal(t, protocol.RoleStandby, s.r.Role(), "it follows")
	s.takes(heldOut(3, "A"))
	require.Equal(t, protocol.StateMaintenance, s.r.State())
	s.takes(configOf(4, 1, of("A", 1), "A"))
	require.Equal(t, protocol.StateCatchingUp, s.r.State())
	p := primary(t, "A", "B")
	r := configOf(2, 1, of("A", 1), "A", "B")
	r.InMaintenance = []protocol.UUID{"A"}
	p.takes(r)
	require.Equal(t, protocol.StatePrimary, p.r.State(), "a primary serves until another does")
}
