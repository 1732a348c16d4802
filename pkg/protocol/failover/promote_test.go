package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// refusesBecause requires that no replica is promoted, and that the reason is logged.
func (d *desk) refusesBecause(why ...string) {
	d.t.Helper()
	require.Empty(d.t, d.promotions())
	p := d.m.Prospect(0, d.now)
	require.Empty(d.t, p.Candidate)
	for _, w := range why {
		require.Contains(d.t, p.Reason, w)
	}
}

func TestOrderOfCandidates(t *testing.T) {
	for _, c := range []struct {
		name    string
		arrange func(d *desk)
		to      protocol.UUID
	}{
		{"by name, where all else is equal", func(*desk) {}, "B"},
		{"by position", func(d *desk) { d.nodes["C"].Maps[0].Position = protocol.Position{Epoch: 1, Seq: 11} }, "C"},
		{"a higher epoch is a higher position", func(d *desk) {
			d.nodes["B"].Maps[0].Position, d.nodes["C"].Maps[0].Position = protocol.Position{Epoch: 0, Seq: 99}, protocol.Position{Epoch: 1, Seq: 1}
		}, "C"},
		{"by priority before position", func(d *desk) {
			d.nodes["B"].Maps[0].Position = protocol.Position{Epoch: 1, Seq: 99}
			d.nodes["C"].Priority = 51
		}, "C"},
		{"never priority 0", func(d *desk) { d.nodes["B"].Priority = 0 }, "C"},
		{"not who is down", func(d *desk) { d.silent["B"] = true }, "C"},
		{"not a corrupt one", func(d *desk) { d.damages("B") }, "C"},
		{"not who waits for its disk", func(d *desk) { d.nodes["B"].Disk.OldestUnsyncedMS = 2000 }, "C"},
		{"not who has a full disk", func(d *desk) { d.nodes["B"].Disk.Full = true }, "C"},
		{"who has a full disk, if all have", func(d *desk) { d.nodes["B"].Disk.Full, d.nodes["C"].Disk.Full = true, true }, "B"},
		{"not who is in maintenance, and so leaves", func(d *desk) { require.NoError(d.t, d.applies(registrytest.Maintenance("B", true))) }, "C"},
		{"not who is leaving", func(d *desk) {
			d.wants(2)
			require.NoError(d.t, d.applies(registrytest.Members(d.reg.Maps[0].Version, "A", "C")))
		}, "C"},
		{"who is in maintenance, if there is no other", func(d *desk) {
			require.NoError(d.t, d.applies(registrytest.Maintenance("B", true)))
			d.silent["C"] = true
		}, "B"},
		{"who is in maintenance, if the other cannot", func(d *desk) {
			require.NoError(d.t, d.applies(registrytest.Maintenance("B", true)))
			d.nodes["C"].Disk.Full = true
		}, "B"},
		{"not who is stopping", func(d *desk) { d.nodes["B"].Stopping, d.keep = true, true }, "C"},
		{"who is stopping, before who is in maintenance", func(d *desk) {
			require.NoError(d.t, d.applies(registrytest.Maintenance("B", true)))
			d.nodes["C"].Stopping, d.keep = true, true
		}, "C"},
		{"who is leaving, if there is no other", func(d *desk) {
			d.wants(2)
			require.NoError(d.t, d.applies(registrytest.Members(d.reg.Maps[0].Version, "A", "C")))
			d.silent["C"] = true
		}, "B"},
	} {
		t.Run(c.name, func(t *testing.T) {
			d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
			c.arrange(d)
			d.passes(time.Second)
			d.keep = false
			require.Empty(t, d.promotions())
			require.Equal(t, string(c.to), d.m.Prospect(0, d.now).Candidate, "what is said beforehand")
			d.crashes("A")
			d.passes(100 * ms)
			d.promotes(c.to, "primary-down")
		})
	}
}

func TestRefusalsNameWhoIsAwaited(t *testing.T) {
	for _, c := range []struct {
		name    string
		inSync  []protocol.UUID
		arrange func(d *desk)
		why     []string
	}{
		{"no other replica is in sync", []protocol.UUID{"A"}, func(*desk) {}, []string{"A is down: start it again"}},
		{"all are down", []protocol.UUID{"A", "B"}, func(d *desk) { d.crashes("B") }, []string{"A is down", "B is down"}},
		{"priority 0", []protocol.UUID{"A", "B"}, func(d *desk) { d.nodes["B"].Priority = 0 }, []string{"B has priority 0"}},
		{"corrupt", []protocol.UUID{"A", "B"}, func(d *desk) { d.damages("B") }, []string{"B has a damaged journal"}},
		{"stalled", []protocol.UUID{"A", "B"}, func(d *desk) { d.nodes["B"].Disk.OldestUnsyncedMS = 60_000 }, []string{"B waits for its disk"}},
	} {
		t.Run(c.name, func(t *testing.T) {
			d := at(t, registrytest.Born(t, c.inSync...).Reg)
			c.arrange(d)
			d.passes(100 * ms)
			d.crashes("A")
			d.passes(time.Second)
			d.refusesBecause(c.why...)
			require.NotEmpty(t, d.told("failover refused"))
			told := len(d.told("failover refused"))
			d.passes(5 * time.Second)
			require.Len(t, d.told("failover refused"), told, "the same reason is logged once")
		})
	}
}

// Both candidates have recent heartbeats. Only one has answered after the primary fell
// silent, so only that one is certainly up.
func TestACandidateThatAnswersComesBeforeOneThatHasJustFrozen(t *testing.T) {
	for name, arrange := range map[string]func(d *desk){
		"by name":     func(*desk) {},
		"by priority": func(d *desk) { d.nodes["B"].Priority = 90 },
		"by position": func(d *desk) { d.nodes["B"].Maps[0].Position = protocol.Position{Epoch: 1, Seq: 99} },
	} {
		t.Run(name, func(t *testing.T) {
			d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
			arrange(d)
			d.passes(200 * ms)
			d.forget()
			require.Equal(t, "B", d.m.Prospect(0, d.now).Candidate, "else it would come first")
			d.silent["B"] = true
			d.passes(50 * ms)
			d.crashes("A")
			d.passes(100 * ms)
			d.promotes("C", "primary-down")
		})
	}
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.silent["B"] = true
	d.passes(50 * ms)
	d.crashes("A")
	d.passes(100 * ms)
	d.promotes("B", "primary-down")
}

// A candidate that was not heard recently may have failed too, so it is probed first.
func TestCandidateMustHaveBeenHeard(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.silent["B"] = true
	d.passes(320 * ms)
	d.crashes("A")
	d.passes(50 * ms)
	require.True(t, d.down("A"))
	d.refusesBecause("B has not been heard: check it and its network")
	delete(d.silent, "B")
	d.passes(100 * ms)
	d.promotes("B", "primary-down")
}

// The failover goes on when the missing replica returns.
func TestRefusedFailoverGoesOnWhenTheAwaitedReturns(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.crashes("B")
	d.passes(time.Second)
	d.crashes("A")
	d.passes(time.Second)
	d.refusesBecause("B is down")
	d.returns("B", of("B", 2))
	d.passes(200 * ms)
	d.promotes("B", "primary-down")
}

func TestNobodyAwaitedButThePrimaryIsSaidBeforehand(t *testing.T) {
	d := at(t, registrytest.Born(t, "A").Reg)
	d.refusesBecause("no other replica is in sync: only A holds every acknowledged write")
	d = at(t, registrytest.Born(t, "A", "B").Reg)
	p := d.m.Prospect(0, d.now)
	require.Equal(t, "B", p.Candidate)
	require.Equal(t, "steady", p.Rule)
	require.Empty(t, p.Reason)
}

// Prospect must agree with what the rules would do now.
func TestAFailoverThatCannotHappenIsNotSaidToBePossible(t *testing.T) {
	for _, c := range []struct {
		name    string
		arrange func(d *desk)
		why     string
	}{
		{"paused", func(d *desk) {
			s := d.reg.Settings
			s.Paused = true
			require.NoError(d.t, d.applies(registry.Command{SetConfig: &registry.SetConfig{Settings: s}}))
		}, "failover is paused: resume it with client -resume"},
		{"the registry takes no change", func(d *desk) { d.m.RegistryStuck("m1 knows no leader") }, "m1 knows no leader"},
		{"the monitor slept", func(d *desk) {
			d.m.Tick(d.now)
			d.now = d.now.Add(time.Minute)
			d.m.Tick(d.now)
		}, "this monitor was suspended for 1m0s, and waits for the nodes' heartbeats"},
		{"the monitor hears no node", func(d *desk) {
			d.silent["A"], d.silent["B"] = true, true
			d.passes(time.Second)
		}, "B is down"},
	} {
		t.Run(c.name, func(t *testing.T) {
			d := at(t, registrytest.Born(t, "A", "B").Reg)
			require.Equal(t, "B", d.m.Prospect(0, d.now).Candidate)
			c.arrange(d)
			d.refusesBecause(c.why)
			x, nodes := d.explains()
			require.Empty(t, x.Candidate)
			require.Equal(t, c.name == "paused", nodes["B"].Can, "an operator can promote it while failovers are paused")
			require.Contains(t, x.Reason, c.why)
			require.Contains(t, x.Loss, "reads and writes wait")
		})
	}
}

// notes returns the reports of complete changes in the history.
func (d *desk) notes() (out []registry.HistoryEvent) {
	for _, e := range d.reg.History {
		if e.Kind == registry.KindFailover || e.Kind == registry.KindSwitchover {
			out = append(out, e)
		}
	}
	return out
}

// failedOver returns a monitor after a failover from A to B, which serves.
func failedOver(t *testing.T) *desk {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.crashes("A")
	d.passes(100 * ms)
	d.serves("B")
	d.passes(100 * ms)
	return d
}

func TestTheStoryWaitsForTheFirstAnswer(t *testing.T) {
	d := failedOver(t)
	require.Empty(t, d.notes())
	d.m.Answered(0, 2, d.now.Add(5*ms), 7, d.now)
	d.carryOut()
	notes := d.notes()
	require.Len(t, notes, 1)
	require.Equal(t, 7, notes[0].Held)
	require.Contains(t, notes[0].TimelineMS, "first_answer")
	require.Greater(t, notes[0].TimelineMS["first_answer"], notes[0].TimelineMS["serving"])
	d.passes(2 * time.Second)
	require.Len(t, d.notes(), 1, "it is recorded once")
}

func TestTheStoryDoesNotWaitForEver(t *testing.T) {
	d := failedOver(t)
	d.m.Answered(0, 1, d.now, 3, d.now) // of an earlier epoch
	d.passes(1100 * ms)
	notes := d.notes()
	require.Len(t, notes, 1)
	require.NotContains(t, notes[0].TimelineMS, "first_answer")
	require.Zero(t, notes[0].Held)
}

func TestAnAnswerMayComeBeforeTheNodeSaysThatItServes(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.crashes("A")
	d.passes(100 * ms)
	d.m.Answered(0, 2, d.now, 2, d.now)
	d.serves("B")
	d.passes(100 * ms)
	require.Len(t, d.notes(), 1)
	require.Equal(t, 2, d.notes()[0].Held)
}

// follows returns a monitor that does not lead. Its leader has decided a failover to B.
func follows(t *testing.T) *desk {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.m.Lead(false, d.now)
	d.crashes("A")
	d.passes(300 * ms)
	d.forget()
	require.NoError(t, d.applies(registry.Command{Promote: &registry.Promote{
		Version: d.reg.Maps[0].Version, Primary: of("B", 1), Down: []protocol.UUID{"A"}, Reason: "B took over from A (primary-down)",
	}}))
	return d
}

// The leader fails after the promotion is committed. The next one must write the
// report.
func TestNextLeaderTellsTheStory(t *testing.T) {
	d := follows(t)
	d.m.Lead(true, d.now)
	d.passes(100 * ms)
	require.Empty(t, d.promotions(), "it has been decided")
	d.serves("B")
	d.passes(100 * ms)
	require.Len(t, d.finished, 1)
	f := d.finished[0]
	require.Equal(t, []any{"A", "B", protocol.Epoch(2), "primary-down"}, []any{f.From, f.To, f.Epoch, f.Cause})
	require.Less(t, f.Serving.Sub(f.LastHeard), time.Second)
}

// A monitor that does not lead leaves the report to the leader, and begins a new one
// for the next failover.
func TestFollowerForgetsTheStory(t *testing.T) {
	d := follows(t)
	d.serves("B")
	d.passes(time.Minute)
	d.m.Lead(true, d.now)
	d.passes(100 * ms)
	require.Empty(t, d.finished, "it was the former leader's")
	d.returns("B", of("B", 2))
	d.beats("B")
	d.promotes("B", "primary-restarted")
	d.serves("B")
	d.passes(100 * ms)
	require.Len(t, d.finished, 1)
	require.Equal(t, "B", d.finished[0].From)
	require.Less(t, d.finished[0].Serving.Sub(d.finished[0].LastHeard), time.Second, "not since the failover before")
}

// A monitor that has lost the leadership must not show its old reason for a refused
// failover.
func TestFollowerForgetsTheRefusal(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.silent["B"] = true
	d.passes(time.Second)
	d.crashes("A")
	d.passes(time.Second)
	d.refusesBecause("B is down")
	d.m.Lead(false, d.now)
	delete(d.silent, "B")
	d.returns("A", of("A", 1))
	d.passes(time.Second)
	p := d.m.Prospect(0, d.now)
	require.Equal(t, "B", p.Candidate)
	require.Equal(t, "not-leader", p.Rule)
	require.Empty(t, p.Reason)
}

// The registry was slow, and the monitor proposed another candidate. Then the first
// proposal was accepted. The report must name the promoted replica.
func TestTheStoryIsOfWhoWasPromoted(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
	d.keep = true
	d.crashes("A")
	d.passes(100 * ms)
	first := d.promotes("B", "primary-down")
	d.silent["B"] = true
	d.passes(800 * ms)
	all := d.promotions()
	require.Equal(t, protocol.UUID("C"), all[len(all)-1].Primary.UUID)
	d.silent, d.keep = map[string]bool{}, false
	d.passes(100 * ms)
	require.NoError(t, d.applies(registry.Command{Promote: &first}))
	d.serves("B")
	d.passes(100 * ms)
	require.Len(t, d.finished, 1)
	require.Equal(t, []any{"A", "B", protocol.Epoch(2)}, []any{d.finished[0].From, d.finished[0].To, d.finished[0].Epoch})
}

// The registry is rebuilt during a switchover. The switchover must have no report.
func TestAnotherChangeEndsTheStoryOfAPlan(t *testing.T) {
	for name, other := range map[string]func(d *desk){
		"the next epoch": func(d *desk) {
			require.NoError(d.t, d.applies(registrytest.Promote(d.reg.Maps[0].Version, of("C", 1))))
		},
		"a later one": func(d *desk) {
			for range 3 {
				d.reg, _ = d.reg.Apply(registrytest.Promote(d.reg.Maps[0].Version, of("C", 1)))
			}
			d.m.Registry(d.reg, d.now)
		},
	} {
		t.Run(name, func(t *testing.T) {
			d := at(t, registrytest.Born(t, "A", "B", "C").Reg)
			n := d.orders(d.m.Switchover(Order{To: "B"}, d.now))
			other(d)
			d.carryOut()
			d.abortsBecause(n, "C has become the primary of epoch")
			d.serves("C")
			d.passes(2 * time.Second)
			require.Empty(t, d.finished)
		})
	}
}
