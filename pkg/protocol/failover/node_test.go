package failover

import (
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

func TestNewBootIsBelievedWhenTheOldProcessIsGone(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.refusing["B"] = true
	newcomer := *d.nodes["B"]
	newcomer.Boot, newcomer.Address = boot(2), "elsewhere:1"
	require.NoError(t, d.m.Heard(newcomer, d.now))
	d.carryOut() // the old process answers
	require.Equal(t, []probed{{"B", d.now}, {"B", d.now}}, d.probed)
	require.Equal(t, boot(1), d.reg.Nodes["B"].Boot, "the old address refused, and so did the new one")
	d.elsewhere = &newcomer
	d.now = d.now.Add(claimTimeout)
	require.NoError(t, d.m.Heard(newcomer, d.now))
	d.carryOut()
	require.Equal(t, boot(2), d.reg.Nodes["B"].Boot, "the old address refused, and the new one answered")

	d = at(t, registrytest.Born(t, "A", "B").Reg)
	d.returns("B", of("B", 2))
	d.passes(100 * ms)
	require.Equal(t, boot(2), d.reg.Nodes["B"].Boot, "the new boot answered there itself")
}

func TestNewcomerBesideALivingProcessIsADuplicate(t *testing.T) {
	for name, as := range map[string]protocol.ReplicaBoot{"a copy of its directory": of("B", 2), "another directory": of("X", 1)} {
		t.Run(name, func(t *testing.T) {
			d := at(t, registrytest.Born(t, "A", "B").Reg)
			newcomer := *d.nodes["B"]
			newcomer.UUID, newcomer.Boot, newcomer.Address = as.UUID, as.Boot, "elsewhere:1"
			if as.UUID != "B" {
				newcomer.Maps = nil
			}
			require.NoError(t, d.m.Heard(newcomer, d.now), "not judged yet")
			d.carryOut() // the old one answers
			err := d.m.Heard(newcomer, d.now.Add(10*ms))
			require.Error(t, err)
			require.Equal(t, problem.DuplicateNode, problem.CodeOf(err))
			d.passes(500 * ms)
			require.Equal(t, protocol.UUID("B"), d.reg.Nodes["B"].UUID)
			require.Equal(t, boot(1), d.reg.Nodes["B"].Boot)
			require.False(t, d.down("B"))
			d.probed = nil
			d.passes(600 * ms)
			require.NoError(t, d.m.Heard(newcomer, d.now), "it is probed again after a second")
			d.carryOut()
			require.Len(t, d.probed, 1)
		})
	}
}

func TestSilenceProvesNothingForANewcomer(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.silent["B"] = true
	newcomer := *d.nodes["B"]
	newcomer.Boot = boot(2)
	for i := range 30 {
		err := d.m.Heard(newcomer, d.now)
		d.carryOut()
		d.passes(100 * ms)
		if i > 15 {
			require.Error(t, err)
			require.Equal(t, problem.DuplicateNode, problem.CodeOf(err))
			require.ErrorContains(t, err, "neither accepted nor refused")
		}
	}
	require.Equal(t, boot(1), d.reg.Nodes["B"].Boot)
	require.True(t, d.down("B"), "which does not prove that it is gone")
}

func TestEmptyDirectoryOfADownNodeIsTaken(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.silent["B"] = true
	d.passes(600 * ms)
	require.True(t, d.down("B"))
	newcomer := protocol.NodeReport{Cluster: "c-1", Name: "B", UUID: "B2", Boot: boot(1), Address: "elsewhere:1", Priority: 50}
	d.nodes["B"] = &newcomer
	delete(d.silent, "B")
	require.NoError(t, d.m.Heard(newcomer, d.now))
	require.Equal(t, "elsewhere:1", d.m.out[len(d.m.out)-1].Address, "it answers for itself")
	d.carryOut()
	require.Equal(t, protocol.UUID("B2"), d.reg.Nodes["B"].UUID)
	require.Equal(t, []protocol.UUID{"A", "B"}, d.reg.Maps[0].InSync)
}

// B is frozen when a delayed heartbeat arrives from an empty directory that B had
// before, and that was never registered. That dead process must not take B's name.
func TestLateWordOfAnUnregisteredDirectoryLocksNobodyOut(t *testing.T) {
	for name, gone := range map[string]func(d *desk){
		"no answer":          func(d *desk) { d.silent["B"] = true },
		"connection refused": func(d *desk) { d.refusing["B"] = true },
	} {
		t.Run(name, func(t *testing.T) {
			d := at(t, registrytest.Born(t, "A", "B").Reg)
			gone(d)
			d.passes(600 * ms)
			require.True(t, d.down("B"))
			late := protocol.NodeReport{Cluster: "c-1", Name: "B", UUID: "B0", Boot: boot(1), Address: "B:1", Priority: 50}
			require.NoError(t, d.m.Heard(late, d.now))
			d.carryOut()
			d.passes(time.Second)
			delete(d.silent, "B")
			delete(d.refusing, "B")
			d.passes(200 * ms)
			require.Equal(t, protocol.UUID("B"), d.reg.Nodes["B"].UUID)
			require.False(t, d.down("B"))
		})
	}
}

func TestLateWordOfAReplacedBootIsRefused(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	old := *d.nodes["A"]
	d.returns("A", of("A", 2))
	d.passes(100 * ms)
	d.forget()
	err := d.m.Heard(old, d.now)
	require.Error(t, err)
	require.Equal(t, problem.DuplicateNode, problem.CodeOf(err))
	d.carryOut()
	require.Empty(t, d.proposed)
	require.Equal(t, boot(2), d.m.Nodes()[0].Report.Boot)
}

func TestStrangersAreRefused(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	err := d.m.Heard(protocol.NodeReport{Cluster: "c-2", Name: "A", UUID: "A", Boot: boot(1)}, d.now)
	require.Equal(t, problem.WrongCluster, problem.CodeOf(err))
	err = d.m.Heard(protocol.NodeReport{Name: "D", UUID: "D", Boot: boot(1), Maps: []protocol.MapReport{{Position: protocol.Position{Epoch: 1, Seq: 4}}}}, d.now)
	require.Equal(t, problem.RegistryBehind, problem.CodeOf(err))
	require.NoError(t, New(DefaultConfig(), registry.Registry{}, wall).Heard(protocol.NodeReport{Name: "A"}, wall), "no registry yet")
}

// Another process answers at the dead primary's address. That must not count as a sign
// of life.
func TestStrangerAtTheAddressDoesNotKeepADeadNodeAlive(t *testing.T) {
	for name, spoil := range map[string]func(n *protocol.NodeReport){
		"of another cluster":   func(n *protocol.NodeReport) { n.Cluster = "c-2" },
		"with another journal": func(n *protocol.NodeReport) { n.UUID = "Z" },
	} {
		t.Run(name, func(t *testing.T) {
			d := at(t, registrytest.Born(t, "A", "B").Reg)
			spoil(d.nodes["A"])
			d.passes(2 * time.Second)
			require.Equal(t, protocol.UUID("B"), d.promotion().Primary.UUID)
		})
	}
}

// A monitor that did not lead found that a new process could take over the name of a
// silent node. When the node is heard again, that is outdated.
func TestAClaimIsAskedAnewOnceTheOldProcessIsHeard(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.m.Lead(false, d.now)
	d.silent["A"] = true
	d.passes(time.Second)
	require.True(t, d.down("A"))
	n := protocol.NodeReport{Cluster: d.reg.Cluster, Name: "A", UUID: "A2", Boot: boot(1), Address: "A2:1"}
	require.NoError(t, d.m.Heard(n, d.now))
	asked := d.m.Effects()
	require.Equal(t, EffectProbe, asked[len(asked)-1].Kind)
	d.m.ProbeDone("A", asked[len(asked)-1].Probe, ProbeAnswered, n, d.now)
	delete(d.silent, "A")
	d.passes(time.Second)
	require.False(t, d.down("A"))
	d.m.Lead(true, d.now)
	d.forget()
	require.NoError(t, d.m.Heard(n, d.now))
	d.carryOut()
	require.Equal(t, []probed{{"A", d.now}}, d.probed, "is the old one there?")
	require.Empty(t, d.proposed)
	require.Equal(t, problem.DuplicateNode, problem.CodeOf(d.m.Heard(n, d.now)))
}

// Two new processes claim a name in turn. The first has died. Its delayed registration
// must not replace the second one.
func TestLateRegistrationDoesNotReplaceALivingNode(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.crashes("B")
	d.passes(100 * ms)
	d.forget()
	d.keep = true
	d.returns("B", of("B2", 1))
	d.passes(100 * ms)
	late := d.proposed[0]
	require.Equal(t, protocol.UUID("B2"), late.Register.Node.UUID)
	d.keep = false
	d.returns("B", of("B3", 1))
	d.passes(100 * ms)
	require.Equal(t, protocol.UUID("B3"), d.reg.Nodes["B"].UUID)
	err := d.applies(late)
	require.Error(t, err)
	require.Equal(t, problem.StaleVersion, problem.CodeOf(err))
	d.passes(time.Second)
	require.Equal(t, protocol.UUID("B3"), d.reg.Nodes["B"].UUID)
	require.False(t, d.down("B"))
}

// reports makes a node report the end of its journal, and what it knows to be
// committed.
func (d *desk) reports(name string, end, committed protocol.Position) {
	g := &d.nodes[name].Maps[0]
	g.Position, g.Commit = end, committed
}

func TestAnOlderCopyIsNotPromoted(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.reports("A", protocol.Position{Epoch: 1, Seq: 50}, protocol.Position{Epoch: 1, Seq: 40})
	d.reports("B", protocol.Position{Epoch: 1, Seq: 45}, protocol.Position{Epoch: 1, Seq: 30})
	d.passes(200 * ms)
	d.keep = true
	d.crashes("B")
	d.crashes("A")
	d.passes(200 * ms)
	d.keep = false
	for _, c := range d.proposed {
		if c.Observe != nil {
			_ = d.applies(c)
		}
	}
	require.Equal(t, map[protocol.MapID]protocol.Position{0: {Epoch: 1, Seq: 40}}, d.reg.Committed, "it is stored when a node is down")

	// A new leader has not heard any of these reports.
	d.m = New(DefaultConfig(), d.reg, d.now)
	d.m.Lead(true, d.now)
	d.returns("B", of("B", 2))
	d.reports("B", protocol.Position{Epoch: 1, Seq: 39}, protocol.Position{Epoch: 1, Seq: 30})
	d.passes(2 * time.Second)
	require.Equal(t, protocol.Epoch(1), d.reg.Maps[0].Epoch)
	why := d.m.Prospect(0, d.now).Reason
	require.Contains(t, why, "B came back with a journal that ends at 1.39, and everything up to 1.40 was committed before")

	d.returns("A", of("A", 2))
	d.reports("A", protocol.Position{Epoch: 1, Seq: 50}, protocol.Position{Epoch: 1, Seq: 40})
	d.passes(time.Second)
	require.Equal(t, of("A", 2), d.reg.Maps[0].Primary)
}

func TestAnOlderCopyMayBeForced(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.reports("A", protocol.Position{Epoch: 1, Seq: 50}, protocol.Position{Epoch: 1, Seq: 40})
	d.passes(200 * ms)
	d.crashes("B")
	d.crashes("A")
	d.passes(200 * ms)
	d.returns("B", of("B", 2))
	d.reports("B", protocol.Position{Epoch: 1, Seq: 39}, protocol.Position{Epoch: 1, Seq: 30})
	d.passes(time.Second)
	_, _, err := d.m.Override(Order{To: "B", Reason: "A is lost"}, true, d.now)
	require.NoError(t, err)
	d.carryOut()
	require.Equal(t, of("B", 2), d.reg.Maps[0].Primary)
	d.returns("B", of("B", 3)) // before it has written anything in the new epoch
	d.passes(time.Second)
	require.Equal(t, of("B", 3), d.reg.Maps[0].Primary, "what was given up is not waited for")
}

// The monitor knows that the old address is silent before the moved process reports again.
func TestADeadStandbyIsNotPromotedWhenItsDirectoryRunsElsewhere(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.silent["B"] = true
	d.passes(time.Second)
	d.crashes("A")
	d.passes(time.Second)
	moved := *d.nodes["B"]
	moved.Boot, moved.Address = boot(2), "elsewhere:1"
	require.NoError(t, d.m.Heard(moved, d.now))
	d.carryOut()
	for range 13 { // the probe of the old address ends after 100 ms
		d.passes(10 * ms)
		require.Contains(t, d.m.Prospect(0, d.now).Reason, "B is down")
	}
	require.Empty(t, d.promotions())
}

func TestAMovedLastCopyNeedsAnOperator(t *testing.T) {
	d := at(t, registrytest.Born(t, "A").Reg)
	require.Contains(t, d.mayNotMove("A"), "takes A in by itself")
	d.crashes("A")
	d.passes(200 * ms)
	require.Contains(t, d.mayNotMove("A"), "not heard")
	d.returns("A", of("A", 2))
	d.nodes["A"].Address = "elsewhere:1"
	d.refusingAt = "A:1"
	d.passes(2 * time.Second)
	require.Equal(t, protocol.Epoch(1), d.reg.Maps[0].Epoch)
	require.Contains(t, d.m.Prospect(0, d.now).Reason, "A runs at elsewhere:1, and its copy that was in sync at A:1: start it there; or,")
	c, err := d.m.Moved("A", "ann", d.now)
	require.NoError(t, err)
	require.NoError(t, d.applies(registry.Command{Move: c}))
	d.carryOut()
	require.Equal(t, of("A", 2), d.reg.Maps[0].Primary)
}

// The address of a dead machine does not respond. Only an operator knows that the
// process there is gone.
func TestANodeLeavesADeadMachineByOrder(t *testing.T) {
	for _, test := range []struct {
		name    string
		cluster []protocol.UUID
		primary protocol.ReplicaBoot // at the end: the last copy is promoted, a standby is not
	}{{"A", []protocol.UUID{"A"}, of("A", 2)}, {"B", []protocol.UUID{"A", "B"}, of("A", 1)}} {
		t.Run(test.name, func(t *testing.T) {
			d := at(t, registrytest.Born(t, test.cluster...).Reg)
			newcomer := *d.nodes[test.name]
			newcomer.Boot, newcomer.Address = boot(2), "elsewhere:1"
			d.silent[test.name] = true
			d.passes(time.Second)
			d.sync("A")
			for range 20 {
				_ = d.m.Heard(newcomer, d.now) // the result is checked below
				d.carryOut()
				d.passes(100 * ms)
			}
			require.Equal(t, boot(1), d.reg.Nodes[test.name].Boot)
			require.ErrorContains(t, d.m.Heard(newcomer, d.now), "client -moved "+test.name)
			if test.name == "A" {
				require.Contains(t, d.m.Prospect(0, d.now).Reason, "client -moved A")
			}
			c, err := d.m.Moved(test.name, "ann", d.now)
			require.NoError(t, err)
			require.NoError(t, d.applies(registry.Command{Move: c}))
			d.carryOut()
			require.Equal(t, "elsewhere:1", d.reg.Nodes[test.name].Address)
			require.Equal(t, test.primary, d.reg.Maps[0].Primary)
		})
	}
}

func (d *desk) mayNotMove(name string) string {
	d.t.Helper()
	_, err := d.m.Moved(name, "ann", d.now)
	require.Error(d.t, err)
	return err.Error()
}

func TestWhatIsCommittedIsStoredEachMinute(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.reports("A", protocol.Position{Epoch: 1, Seq: 50}, protocol.Position{Epoch: 1, Seq: 40})
	d.passes(59 * time.Second)
	require.Empty(t, d.reg.Committed)
	d.passes(2 * time.Second)
	require.Equal(t, map[protocol.MapID]protocol.Position{0: {Epoch: 1, Seq: 40}}, d.reg.Committed)
	d.forget()
	d.passes(2 * time.Minute)
	require.Len(t, d.proposed, 2, "nothing but the stamp has changed")
}

// withFollower returns a monitor with the members A, B and C, of which A and B are in sync, and the follower F.
func withFollower(t *testing.T) *desk {
	t.Helper()
	reg := registrytest.Born(t, "A", "B").Reg
	reg.Level = protocol.FollowerLevel
	d := at(t, reg)
	d.joins("F")
	d.startsToFollow("F")
	require.True(t, d.reg.Maps[0].IsFollower("uF"))
	d.forget()
	return d
}

func (d *desk) startsToFollow(name string) {
	n := d.nodes[name]
	n.Follower, n.Priority, n.Program.Level = true, 0, protocol.FollowerLevel
	d.passes(200 * ms)
}

func TestAFollowerIsNoSpare(t *testing.T) {
	d := withFollower(t)
	d.crashes("C")
	d.passes(replaceAfter + time.Second)
	require.Empty(t, d.m.Spares(0, d.now))
	require.Equal(t, []protocol.UUID{"A", "B", "C"}, d.members())
}

// The monitor loses the network of the nodes, and still hears the follower over another one.
func TestAFollowerDoesNotShowThatTheMonitorHearsNodes(t *testing.T) {
	d := withFollower(t)
	d.silent["A"], d.silent["B"], d.silent["C"] = true, true, true
	d.passes(2 * time.Second)
	delete(d.silent, "B")
	d.passes(100 * ms)
	delete(d.silent, "A")
	d.passes(time.Second)
	require.Empty(t, d.promotions())
}

func TestAFollowerIsPromotedOnlyByForceAndThenAgain(t *testing.T) {
	d := withFollower(t)
	for _, name := range []string{"A", "B", "C"} {
		d.crashes(name)
	}
	d.passes(2 * time.Second)
	require.Empty(t, d.promotions())
	d.overrides(Order{To: "F", Reason: "fire"}, true)
	d.serves("F")
	d.passes(200 * ms)
	require.Equal(t, of("uF", 1), d.reg.Maps[0].Primary)

	d.returns("F", of("uF", 2))
	d.passes(200 * ms)
	d.promotes("uF", "primary-restarted")
}

func TestAFollowerThatIsTheLastMemberIsReplaced(t *testing.T) {
	d := withFollower(t)
	d.wants(1)
	d.sync("A")
	d.passes(time.Second)
	require.Equal(t, []protocol.UUID{"A"}, d.members())
	d.startsToFollow("A")
	require.Equal(t, []protocol.UUID{"B"}, d.members())
}

func TestAnAdoptionLeavesFollowersOut(t *testing.T) {
	d := lostRegistry(t, "A", "B")
	d.nodes["A"].Maps[0].Serving = false
	d.startsToFollow("A")
	require.Empty(t, d.adopts(AdoptOrder{Reason: "disk lost"}).Loss)
	require.Equal(t, []protocol.UUID{"B"}, d.members())
}

func TestAMonitorBelievesNoImpossibleReport(t *testing.T) {
	for name, spoil := range map[string]func(*protocol.MapReport){
		"epoch":    func(g *protocol.MapReport) { g.Epoch = math.MaxUint64 },
		"version":  func(g *protocol.MapReport) { g.Version = math.MaxUint64 - 1 },
		"position": func(g *protocol.MapReport) { g.Position.Epoch = 1 << 60 },
	} {
		t.Run(name, func(t *testing.T) {
			d := lostRegistry(t, "A", "B")
			says := *d.nodes["B"]
			says.Maps = []protocol.MapReport{says.Maps[0]}
			spoil(&says.Maps[0])
			err := d.m.Heard(says, d.now)
			require.Equal(t, problem.BadRequest, problem.CodeOf(err))
			require.ErrorContains(t, err, "which no cluster reaches")
			c := d.adopts(adoptA())
			require.Equal(t, protocol.Epoch(3+1+adoptLeap), c.Maps[0].Epoch, "the adoption goes by what was true")
		})
	}
}

// A replica may have accepted the highest possible number. An adoption must still be
// able to exceed it.
func TestAnAdoptionGoesAboveTheHighestNumber(t *testing.T) {
	d := lostRegistry(t, "A", "B")
	top := uint64(1<<41 + d.now.UnixMilli())
	require.True(t, protocol.IsPossible(protocol.Epoch(top), d.now))
	require.False(t, protocol.IsPossible(protocol.Epoch(top+1), d.now))
	require.True(t, protocol.IsPossible(protocol.Epoch(top+1+adoptLeap), d.now.Add(2*time.Second)))
	for _, n := range d.nodes {
		n.Maps[0].Epoch, n.Maps[0].Version = protocol.Epoch(top), protocol.Version(top)
		require.Equal(t, problem.WrongCluster, problem.CodeOf(d.m.Heard(*n, d.now)))
	}
	c, err := d.m.Adoption(adoptA(), d.now)
	require.NoError(t, err)
	err = d.applies(registry.Command{Adopt: c})
	require.Equal(t, problem.BadRequest, problem.CodeOf(err))
	require.ErrorContains(t, err, "give the order again in two seconds")
	d.passes(2 * time.Second)
	require.Greater(t, d.adopts(adoptA()).Maps[0].Epoch, protocol.Epoch(top))
	d.follow()
	require.Equal(t, d.reg.Maps[0].Epoch, d.nodes["A"].Maps[0].Epoch)
	require.NoError(t, d.reg.Maps[0].CheckPossible(d.now))
}
