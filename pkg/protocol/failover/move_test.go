package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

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
