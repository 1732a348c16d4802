package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol/registry/registrytest"
)

// No node sends heartbeats to this monitor, but all answer its probes. It must still
// detect failures.
func TestNodesThatOnlyAnswerAreJudged(t *testing.T) {
	d := deskOf(t, registrytest.Born(t, "A", "B").Reg)
	d.mute["A"], d.mute["B"] = true, true
	d.passes(1500 * ms)
	require.False(t, d.m.Learning(d.now))
	require.False(t, d.doubts("A"))
	require.Equal(t, "steady", d.m.Prospect(0, d.now).Rule)

	d.forget()
	d.passes(time.Second)
	require.Len(t, d.probed, 20, "each is asked as often as it would send")
	d.silent["A"] = true
	d.passes(700 * ms)
	d.promotes("B", "primary-down")
}

// A node that is down may be started again without this monitor's address.
func TestANodeThatIsDownIsAsked(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.refusing["B"] = true
	d.passes(time.Second)
	require.True(t, d.down("B"))
	d.forget()
	d.passes(3 * time.Second)
	require.Len(t, d.probed, 3)
	delete(d.refusing, "B")
	d.mute["B"] = true
	d.passes(time.Second)
	require.False(t, d.down("B"))
}

func TestWhoSendsHeartbeatsIsNotAsked(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.passes(10 * time.Second)
	d.mute["A"] = true // one heartbeat is late
	d.passes(150 * ms)
	delete(d.mute, "A")
	d.passes(time.Second)
	require.Empty(t, d.probed)
}

// The primary answers this monitor's probes, but can send heartbeats only to another
// monitor. That one must lead.
func TestAMonitorOutOfReachYields(t *testing.T) {
	d := at(t, registrytest.Born(t, "A", "B").Reg)
	d.mute["A"] = true
	d.passes(time.Second)
	d.forget()
	d.passes(200 * ms)
	require.Contains(t, d.asked, "A", "the other monitors are asked as well")
	d.m.PeerHears("m2", "A", 20*ms, d.now)
	d.passes(500 * ms)
	require.Empty(t, d.yields, "it may just have learnt where this monitor is")
	d.passes(time.Second)
	d.m.PeerHears("m2", "A", 20*ms, d.now)
	d.passes(10 * ms)
	require.Len(t, d.yields, 1)
	require.Equal(t, "m2", d.yields[0].Peer)
	require.Empty(t, d.promotions())

	d = at(t, registrytest.Born(t, "A", "B").Reg)
	d.mute["A"] = true
	d.passes(5 * time.Second)
	require.Empty(t, d.yields, "no other monitor hears it either")
}
