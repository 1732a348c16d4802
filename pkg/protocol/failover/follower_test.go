package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry/registrytest"
)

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
