package replication

import (
	"maps"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// places returns the registered address of each replica, with the given exceptions.
func places(others map[protocol.UUID]protocol.Place) map[protocol.UUID]protocol.Place {
	out := map[protocol.UUID]protocol.Place{}
	for u, at := range homes([]protocol.UUID{"A", "B", "C"}) {
		out[u] = protocol.Place{Boot: boot(1), Address: at}
	}
	maps.Copy(out, others)
	return out
}

func TestOnlyTheProcessAtItsAddressIsAStandbyInSync(t *testing.T) {
	s := primary(t, "A", "B")
	s.writes(1)
	s.acks(1, 2)
	whole := Hello{UUID: "B", Boot: boot(2), Epoch: 1, Last: 2, Boundaries: s.r.Boundaries()}

	s.r.Registered(places(map[protocol.UUID]protocol.Place{"B": {Boot: boot(2), Address: "elsewhere:1"}}))
	a := s.r.Primary().Hello(7, whole, s.now)
	require.Equal(t, problem.DuplicateNode, a.Refused)
	require.Empty(t, a.Ask, "the registry knows where it runs")
	require.Contains(t, a.Why, "elsewhere:1")

	s.r.Registered(places(nil))
	a = s.r.Primary().Hello(8, whole, s.now)
	require.Equal(t, problem.DuplicateNode, a.Refused)
	require.Equal(t, "B:1", a.Ask, "it may have restarted there, and the registry not know it yet")
	s.writes(1)
	s.acks(1, 3)
	require.Equal(t, protocol.Seq(3), s.r.Commit(), "the standby that counts is still connected")

	whole.Found = "elsewhere:1"
	require.Equal(t, problem.DuplicateNode, s.r.Primary().Hello(8, whole, s.now).Refused)
	whole.Found = "B:1"
	whole.Last = 3
	require.Empty(t, s.r.Primary().Hello(8, whole, s.now).Refused)
	s.writes(1)
	require.Equal(t, protocol.Seq(3), s.r.Commit())
	s.acks(8, 4)
	require.Equal(t, protocol.Seq(4), s.r.Commit())
}

func TestOnlyTheRegisteredProcessIsAdded(t *testing.T) {
	s := primary(t, "A")
	hello := Hello{UUID: "B", Boot: boot(2), Epoch: 1}
	s.r.Registered(places(nil))
	a := s.r.Primary().Hello(1, hello, s.now)
	require.Equal(t, problem.DuplicateNode, a.Refused)
	require.Empty(t, a.Ask, "its address says nothing")

	s.r.Registered(places(map[protocol.UUID]protocol.Place{"B": {Boot: boot(2), Address: "elsewhere:1"}}))
	require.Empty(t, s.r.Primary().Hello(2, hello, s.now).Refused)
	s.acks(2, 1)
	require.Equal(t, []protocol.ReplicaBoot{of("B", 2)}, s.asksFor("A", "B").Added)

	// Another process of B registers before the request is answered. The primary must
	// replace the request by one without B, and B counts until a configuration settles
	// it.
	s.r.Registered(places(map[protocol.UUID]protocol.Place{"B": {Boot: boot(3), Address: "third:1"}}))
	s.passes(100 * ms)
	s.asksFor("A")
	require.Equal(t, []protocol.UUID{"A", "B"}, s.r.Primary().View())
	require.Equal(t, problem.DuplicateNode, s.r.Primary().Hello(3, Hello{UUID: "B", Boot: boot(3), Epoch: 1}, s.now).Refused)
	s.takes(rec(2, 1, of("A", 1), "A"))
	require.Equal(t, []protocol.UUID{"A"}, s.r.Primary().View())
	require.Empty(t, s.r.Primary().Hello(4, Hello{UUID: "B", Boot: boot(3), Epoch: 1}, s.now).Refused)
}

// An older copy replaces the directory that is in sync.
func TestAReplicaThatReturnsWithLessLeavesTheSet(t *testing.T) {
	s := primary(t, "A", "B")
	s.writes(2)
	s.acks(1, 3)
	s.breaks(1)
	s.r.Registered(places(map[protocol.UUID]protocol.Place{"B": {Boot: boot(2), Address: "B:1"}}))
	require.Empty(t, s.says(2, Hello{UUID: "B", Boot: boot(2), Epoch: 1, Last: 2, Boundaries: s.r.Boundaries()}).Refused)
	require.Equal(t, "it came back with an older copy of its data directory", s.asksFor("A").Reason)
	s.takes(rec(2, 1, of("A", 1), "A"))
	s.acks(2, 3)
	s.passes(DefaultConfig().OutMin)
	require.Equal(t, "it has caught up", s.asksFor("A", "B").Reason)
}

// The same while the addition is requested: the primary must replace the request by one
// without the replica.
func TestAReplicaThatReturnsWithLessIsNotAdded(t *testing.T) {
	s := primary(t, "A", "C")
	s.writes(2)
	s.acks(2, 3)
	s.joins("B")
	s.breaks(1)
	require.Empty(t, s.says(3, Hello{UUID: "B", Boot: boot(2), Epoch: 1}).Refused)
	s.asksFor("A", "C")
	s.takes(rec(2, 1, of("A", 1), "A", "C"))
	s.acks(3, 3)
	s.passes(20 * ms)
	require.Equal(t, "it has caught up", s.asksFor("A", "B", "C").Reason)
}

func TestWhatAMovedCopyAcknowledgedDoesNotCount(t *testing.T) {
	s := primary(t, "A", "B")
	s.writes(1)
	s.acks(1, 2)
	moved := rec(2, 1, of("A", 1), "A", "B")
	moved.Addresses["B"] = "elsewhere:1"
	s.takes(moved)
	require.Contains(t, s.kinds(), EffectDropPeer)
	s.writes(1)
	s.acks(1, 3)
	require.Equal(t, protocol.Seq(2), s.r.Commit())
}

func TestAHandshakeThatWaitedIsOvertaken(t *testing.T) {
	s := primary(t, "A", "B")
	s.connects(5, "B")
	require.Equal(t, problem.StaleVersion, s.says(4, Hello{UUID: "B", Boot: boot(1), Epoch: 1}).Refused)
}
