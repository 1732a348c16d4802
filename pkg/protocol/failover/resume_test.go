package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
)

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
