package server

import (
	"context"
	"errors"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

func nodeInfo(name string) wire.NodeInfo {
	return wire.NodeInfo{Name: name, UUID: protocol.UUID("u-" + name), Address: name + ":8081"}
}

func newHeartbeat(name string, seq protocol.Seq) *wire.Heartbeat {
	return &wire.Heartbeat{
		Name: name, State: protocol.StateStandby,
		Maps: []protocol.MapReport{{Role: protocol.RoleStandby, Epoch: 3, Position: protocol.Position{Epoch: 3, Seq: seq}}},
	}
}

func TestPeerWatcher_TracksReachability(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := &peerWatcher{states: map[protocol.UUID]peerState{}}
		p.recordPoll(nodeInfo("app2"), newHeartbeat("app2", 40), 0, nil)
		p.recordPoll(nodeInfo("app3"), nil, 0, errors.New("connection refused"))
		time.Sleep(1500 * time.Millisecond)
		latest := func(seq protocol.Seq) map[protocol.MapID]protocol.Position {
			return latestPositions(newHeartbeat("app1", seq).Maps, nil)
		}
		app2, app3 := p.states["u-app2"], p.states["u-app3"]
		require.Equal(t, wire.Peer{
			Name: "app2", UUID: "u-app2", Address: "app2:8081", Status: wire.PeerUp, AgeMS: 1500, State: protocol.StateStandby,
			Role: protocol.RoleStandby, Epoch: 3, Position: protocol.Position{Epoch: 3, Seq: 40}, LagRecords: 2,
		}, app2.toWire(latest(42)))
		require.Zero(t, app2.toWire(latest(39)).LagRecords, "a peer that is ahead has no lag")
		require.Equal(t, wire.Peer{Name: "app3", UUID: "u-app3", Address: "app3:8081", Status: wire.PeerDown, AgeMS: -1, Reason: "connection refused"},
			app3.toWire(nil))

		p.recordPoll(nodeInfo("app2"), nil, 0, errors.New("timeout"))
		require.Equal(t, wire.PeerDown, p.states["u-app2"].reachability())
		require.Equal(t, app2.lastSeen, p.states["u-app2"].lastSeen, "the last heartbeat must be retained")
		p.retainStates(map[protocol.UUID]bool{"u-app2": true})
		require.Len(t, p.states, 1)
	})
}

func TestPeerState_ComputesLagPerMap(t *testing.T) {
	at := func(inDefault, inOrders protocol.Seq) []protocol.MapReport {
		return []protocol.MapReport{
			{Map: protocol.DefaultMap, Name: "default", Position: protocol.Position{Epoch: 1, Seq: inDefault}},
			{Map: 7, Name: "orders", Position: protocol.Position{Epoch: 1, Seq: inOrders}},
		}
	}
	var peers []peerState
	for _, reports := range [][]protocol.MapReport{at(900, 5), at(897, 4), at(900, 1)} {
		peers = append(peers, peerState{heartbeat: &wire.Heartbeat{Maps: reports}})
	}
	latest := latestPositions(at(900, 3), peers)
	var got []any
	for _, p := range peers {
		peer := p.toWire(latest)
		got = append(got, peer.MapName, int(peer.LagRecords))
	}
	require.Equal(t, []any{"default", 0, "default", 3, "orders", 4}, got)
}

// A new node displaces one of the dial targets, whose dial failures must then be discarded.
func TestPeerWatcher_ReportsOnlyDialTargetsUnreachable(t *testing.T) {
	nodes := []wire.NodeInfo{nodeInfo("a"), nodeInfo("b"), nodeInfo("d"), nodeInfo("e"), nodeInfo("f")}
	p := &peerWatcher{states: map[protocol.UUID]peerState{}, dialFailures: map[protocol.UUID]int{}}
	p.recordPoll(nodeInfo("e"), newHeartbeat("e", 1), 0, nil)
	p.retainDialFailures(dialTargets(nodes, "u-a"))
	for range protocol.UnreachableAfter {
		p.recordDial("u-e", false)
	}
	p.retainDialFailures(dialTargets(nodes, "u-a"))
	require.Equal(t, []string{"e"}, p.unreachableNames())
	p.retainDialFailures(dialTargets(append(nodes, nodeInfo("c")), "u-a"))
	require.Empty(t, p.unreachableNames())
}

// The replication stream shows the primary's liveness at a finer granularity than the once-per-second poll.
func TestWithStream_OverridesPollResult(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		lookupNode := func(u protocol.UUID) (wire.NodeInfo, bool) { return nodeInfo("app1"), u == "u-app1" }
		start := time.Now()
		time.Sleep(time.Second)
		peers := []peerState{{info: nodeInfo("app1"), lastSeen: start, failure: "timeout"}}
		fresh := withStream(peers, "u-app1", time.Now(), lookupNode)
		require.Equal(t, wire.PeerUp, fresh[0].reachability())
		require.Equal(t, time.Now(), fresh[0].lastSeen)
		old := withStream([]peerState{{info: nodeInfo("app1"), lastSeen: start, failure: "timeout"}}, "u-app1", start.Add(time.Millisecond), lookupNode)
		require.Equal(t, wire.PeerDown, old[0].reachability())
		require.Equal(t, start.Add(time.Millisecond), old[0].lastSeen)
		require.Len(t, withStream(nil, "u-app1", time.Now(), lookupNode), 1, "the primary must be listed before its first poll")
		require.Empty(t, withStream(nil, "u-app9", time.Now(), lookupNode))
	})
}

// Any user can load the web UI, so the load on other nodes must not grow with the number of such requests.
func TestStatusWithoutMonitor_SharesPolls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newTestNode(t)
		n.registry.Store(&wire.Assignment{Nodes: []wire.NodeInfo{nodeInfo("app2")}})
		var requests atomic.Int32
		n.peers.client = &http.Client{Transport: &http.Transport{
			DialContext: func(context.Context, string, string) (net.Conn, error) {
				requests.Add(1)
				time.Sleep(peerTimeout / 2)
				return nil, errors.New("no route to host")
			},
		}}
		var callers sync.WaitGroup
		for range 50 {
			callers.Go(func() { n.clusterAPI.statusWithoutMonitor() })
		}
		callers.Wait()
		n.clusterAPI.statusWithoutMonitor()
		require.EqualValues(t, 1, requests.Load())
		time.Sleep(peerInterval)
		n.clusterAPI.statusWithoutMonitor()
		require.EqualValues(t, 2, requests.Load())
	})
}

// A round waits for all of its polls, so a poll that outlasted the interval would halve the rate for healthy nodes too.
func TestPeerWatcher_KeepsIntervalWithUnresponsiveNode(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := newTestNode(t)
		n.registry.Store(&wire.Assignment{Nodes: []wire.NodeInfo{nodeInfo("app2")}})
		n.peers.client = &http.Client{Transport: &http.Transport{
			DialContext: func(context.Context, string, string) (net.Conn, error) {
				<-t.Context().Done()
				return nil, errors.New("no route to host")
			},
		}}
		for range 2 { // The second poll follows a failure.
			start := time.Now()
			n.peers.pollAll(t.Context())
			require.WithinRange(t, time.Now(), start.Add(peerTimeout), start.Add(peerInterval-time.Millisecond))
		}
	})
}
