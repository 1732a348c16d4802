package failover

import (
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
