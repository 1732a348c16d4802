package failover

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry/registrytest"
)

// withoutPrimary returns a cluster whose only in-sync replica, A, has crashed. The journals of B and C end at b and c.
func withoutPrimary(t *testing.T, b, c protocol.Position) *fixture {
	t.Helper()
	f := newReadyFixture(t, registrytest.Bootstrapped(t, "A").Reg)
	f.nodes["B"].Maps = []protocol.MapReport{{Epoch: 1, Position: b}}
	f.nodes["C"].Maps = []protocol.MapReport{{Epoch: 1, Position: c}}
	f.crash("A")
	f.advance(time.Second)
	return f
}

func (f *fixture) requireForceRejected(o AdminRequest, code problem.Code) string {
	f.t.Helper()
	n, _, err := f.m.ForcedFailover(o, true, f.now)
	return f.requireRejected(code)(n, err)
}

func inEpoch1(seq protocol.Seq) protocol.Position { return protocol.Position{Epoch: 1, Seq: seq} }

func TestForcedFailover_RequiresDiscardOfLongerJournal(t *testing.T) {
	req := AdminRequest{To: "C", Reason: "burnt"}
	withoutPrimary(t, inEpoch1(6), inEpoch1(7)).forceFailover(req, true)
	withoutPrimary(t, inEpoch1(7), inEpoch1(7)).forceFailover(req, true)

	f := withoutPrimary(t, inEpoch1(8), inEpoch1(7))
	require.Contains(t, f.requireForceRejected(req, problem.WouldLoseData), "B is running and is ahead in map default: "+
		"its journal ends at 1.8, and that of C at 1.7. Use --to B; or, to discard those writes too, add --discard B")
	req.Discard = []string{"A"}
	require.Contains(t, f.requireForceRejected(req, problem.WouldLoseData), "add --discard A,B")
	req.Discard = []string{"B", "X"}
	require.Contains(t, f.requireForceRejected(req, problem.NotFound), `no node is named "X"`)
	require.Zero(t, f.reg.Maps[0].ForcedEpoch)
	req.Discard = []string{"B"}
	_, loss := f.forceFailover(req, true)
	require.Contains(t, loss, "B is ahead at 1.8 and will discard those records")
}

func TestForcedFailover_IgnoresDeadNodeWithLongerJournal(t *testing.T) {
	f := withoutPrimary(t, inEpoch1(12), protocol.Position{})
	f.crash("B")
	f.advance(time.Second)
	_, loss := f.forceFailover(AdminRequest{To: "C", Reason: "burnt"}, true)
	require.Contains(t, loss, "at least 12 records are lost")
}

// A replacement has taken the primary's name, and then the old data directory starts elsewhere.
func TestForcedFailover_RejectedByUnregisteredLongerJournal(t *testing.T) {
	f := withoutPrimary(t, protocol.Position{}, protocol.Position{})
	old := *f.nodes["A"]
	f.restartEmpty("A", replicaID("A2", 1))
	f.advance(2 * time.Second)
	req := AdminRequest{To: "C", Reason: "burnt"}
	_, _, err := f.m.ForcedFailover(req, false, f.now)
	require.ErrorContains(t, err, "A (a replaced data directory) may still be running on another machine")

	old.Incarnation, old.Address = incarnation(2), "elsewhere:1"
	require.Error(t, f.m.HandleHeartbeat(old, f.now))
	f.runEffects()
	require.Contains(t, f.requireForceRejected(req, problem.WouldLoseData), "the unregistered A at elsewhere:1 is running")
	f.advance(protocol.AsyncStandbyTimeout + 10*ms)
	f.forceFailover(req, true)
}

// The primary's own data directory starts elsewhere and is not registered yet.
func TestForcedFailover_RejectedByClaimWithLongerJournal(t *testing.T) {
	f := withoutPrimary(t, protocol.Position{}, protocol.Position{})
	moved := *f.nodes["A"]
	moved.Incarnation, moved.Address = incarnation(2), "elsewhere:1"
	require.NoError(t, f.m.HandleHeartbeat(moved, f.now))
	rejection := f.requireForceRejected(AdminRequest{To: "C", Reason: "burnt"}, problem.WouldLoseData)
	require.Contains(t, rejection, "the unregistered A at elsewhere:1 is running")
}

func TestForcedFailover_WaitsForAsyncStandby(t *testing.T) {
	reg := registrytest.Bootstrapped(t, "A").Reg
	asyncStandby := reg.Nodes["B"]
	asyncStandby.Async = true
	reg.Nodes["B"] = asyncStandby
	f := newFixture(t, reg)
	f.refusing["A"], f.unresponsive["B"] = true, true
	f.advance(2 * time.Second)
	req := AdminRequest{To: "C", Reason: "burnt"}
	require.Contains(t, f.requireForceRejected(req, problem.StaleVersion), "B has not sent a heartbeat yet")
	f.advance(2 * protocol.AsyncStandbyTimeout)
	f.forceFailover(req, true)
}
