package failover

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// fixture is a monitor with simulated nodes and a registry. The nodes send heartbeats and respond to probes, and the
// registry applies the monitor's proposals.
type fixture struct {
	t   *testing.T
	m   *Monitor
	reg registry.Registry
	now time.Time
	// nodes holds each node's report. Probes of unresponsive nodes time out, and probes of refusing nodes fail with
	// connection refused.
	nodes                  map[string]*protocol.NodeReport
	unresponsive, refusing map[string]bool
	probeOnly              map[string]bool      // nodes that respond to probes but send no heartbeats
	secondProcess          *protocol.NodeReport // a second process that reports under a node's name
	refusingAddress        string               // an address that a node has moved away from
	holdProposals          bool                 // record proposals without applying them
	unreachable            []string             // nodes that ignore new connections
	unreachableSince       time.Time

	sentProbes        []sentProbe
	pendingProbes     []Effect    // outstanding probes of unresponsive nodes
	probeSentAt       []time.Time // send time of each outstanding probe
	proposed          []registry.Command
	logs              []Effect
	finished          []Failover
	quiesces          []Effect
	completedRequests []Effect // completed admin requests
	peerQueries       []string // nodes that the other monitors were queried about
	leaderTransfers   []Effect
	rules             map[string]bool

	reachabilityChecks []string // nodes checked because of a deferred removal
	diskTests          []string // nodes told to probe their disks
}

type sentProbe struct {
	node string
	at   time.Time
}

// newReadyFixture returns a fixture whose monitor is the leader and past its grace period.
func newReadyFixture(t *testing.T, reg registry.Registry) *fixture {
	t.Helper()
	f := newFixture(t, reg)
	f.advance(400 * ms)
	f.resetEffects()
	return f
}

func newFixture(t *testing.T, reg registry.Registry) *fixture {
	t.Helper()
	f := &fixture{
		t: t, reg: reg, now: testTime, nodes: map[string]*protocol.NodeReport{}, unresponsive: map[string]bool{},
		refusing: map[string]bool{}, probeOnly: map[string]bool{}, rules: map[string]bool{},
	}
	for _, n := range reg.Nodes {
		r := reg.Maps[0]
		f.nodes[n.Name] = &protocol.NodeReport{
			Cluster: reg.Cluster, Name: n.Name, UUID: n.UUID, Incarnation: n.Incarnation, Address: n.Address, Priority: n.Priority,
			Maps: []protocol.MapReport{{Epoch: r.Epoch, Position: protocol.Position{Epoch: r.Epoch, Seq: 10}, Serving: r.Primary.UUID == n.UUID}},
		}
	}
	f.m = New(DefaultConfig(), reg, testTime)
	f.m.SetLeader(true, testTime)
	f.runEffects()
	return f
}

func (f *fixture) resetEffects() {
	f.sentProbes, f.proposed, f.logs, f.finished, f.quiesces, f.completedRequests = nil, nil, nil, nil, nil, nil
	f.peerQueries, f.leaderTransfers = nil, nil
}

func (f *fixture) runEffects() {
	iterations := 0
	for effects := f.m.Effects(); len(effects) > 0; effects = f.m.Effects() {
		iterations++
		require.Less(f.t, iterations, 100, "effects do not terminate")
		for _, e := range effects {
			switch e.Kind {
			case EffectProbe:
				f.sentProbes = append(f.sentProbes, sentProbe{e.Node, f.now})
				f.respond(e)
			case EffectPropose:
				f.proposed = append(f.proposed, e.Command)
				if !f.holdProposals {
					_ = f.apply(e.Command) // a rejection surfaces in later effects
				}
			case EffectLog:
				f.logs = append(f.logs, e)
			case EffectFirstResponse: // also recorded in the history
			case EffectFailover:
				f.finished = append(f.finished, e.Report)
			case EffectQuiesce:
				f.quiesces = append(f.quiesces, e)
			case EffectRequestDone:
				f.completedRequests = append(f.completedRequests, e)
			case EffectQueryPeers:
				f.peerQueries = append(f.peerQueries, e.Node)
			case EffectTransferLeadership:
				f.leaderTransfers = append(f.leaderTransfers, e)
			case EffectTestDisk:
				f.diskTests = append(f.diskTests, e.Node)
			case EffectCheckReachability:
				f.reachabilityChecks = append(f.reachabilityChecks, e.Node)
			case EffectRaiseLevel:
				_ = f.apply(registry.Command{RaiseLevel: e.FeatureLevel})
			}
		}
	}
	p := f.m.Prediction(0, f.now)
	require.NotEqual(f.t, p.Candidate == "", p.Reason.Error() == "", "a prediction has either a candidate or a reason: %+v", p)
	f.rules[p.Rule] = true
}

// apply applies c to the registry and passes the new state to the monitor.
func (f *fixture) apply(c registry.Command) error {
	c.At = f.now
	next, err := f.reg.Apply(c)
	if err == nil {
		f.reg = next
		f.m.SetRegistry(f.reg, f.now)
	}
	return err
}

func (f *fixture) respond(e Effect) {
	switch {
	case f.secondProcess != nil && e.Address == f.secondProcess.Address:
		f.m.HandleProbeResult(e.Node, e.Probe, ProbeResponded, *f.secondProcess, f.now)
	case f.refusing[e.Node] || e.Address == f.refusingAddress:
		f.m.HandleProbeResult(e.Node, e.Probe, ProbeRefused, protocol.NodeReport{}, f.now)
	case f.unresponsive[e.Node] || f.nodes[e.Node] == nil:
		f.pendingProbes, f.probeSentAt = append(f.pendingProbes, e), append(f.probeSentAt, f.now)
	default:
		f.m.HandleProbeResult(e.Node, e.Probe, ProbeResponded, *f.nodes[e.Node], f.now)
	}
}

// advance advances the clock by t, sending heartbeats every 100ms and ticking whenever a tick is due.
func (f *fixture) advance(t time.Duration) {
	f.t.Helper()
	for range t / (10 * ms) {
		f.now = f.now.Add(10 * ms)
		for i := 0; i < len(f.pendingProbes); i++ {
			if e := f.pendingProbes[i]; f.now.Sub(f.probeSentAt[i]) >= e.Timeout {
				f.pendingProbes, f.probeSentAt = slices.Delete(f.pendingProbes, i, i+1), slices.Delete(f.probeSentAt, i, i+1)
				i--
				f.m.HandleProbeResult(e.Node, e.Probe, ProbeTimedOut, protocol.NodeReport{}, f.now)
			}
		}
		if f.now.Sub(testTime)%(100*ms) == 0 {
			for _, name := range sortedKeys(f.nodes) {
				f.heartbeat(name)
			}
		}
		if !f.now.Before(f.m.NextTick()) {
			f.m.Tick(f.now)
			f.runEffects()
		}
	}
}

// heartbeat sends a node's heartbeat, unless a fault prevents it.
func (f *fixture) heartbeat(name string) {
	if !f.unresponsive[name] && !f.refusing[name] && !f.probeOnly[name] {
		_ = f.m.HandleHeartbeat(*f.nodes[name], f.now) // a rejection surfaces in later effects
		f.runEffects()
	}
}

// crash closes a node's connection and makes its address refuse new connections.
func (f *fixture) crash(name string) {
	f.t.Helper()
	f.refusing[name] = true
	f.m.HandleConnClosed(name, f.nodes[name].Incarnation, f.now)
	f.runEffects()
}

// restartAs restarts a node with a new incarnation or directory.
func (f *fixture) restartAs(name string, as protocol.ReplicaIncarnation) {
	n := f.nodes[name]
	if n.UUID != as.UUID {
		n.Maps = nil
	}
	n.UUID, n.Incarnation = as.UUID, as.Incarnation
	for i := range n.Maps {
		n.Maps[i].Serving = false
	}
	delete(f.unresponsive, name)
	delete(f.refusing, name)
}

func (f *fixture) isDown(name string) bool {
	i := slices.IndexFunc(f.m.Nodes(), func(n NodeState) bool { return n.Entry.Name == name })
	require.GreaterOrEqual(f.t, i, 0)
	return f.m.Nodes()[i].Down
}

func (f *fixture) isSuspect(name string) bool {
	return slices.ContainsFunc(f.m.Nodes(), func(n NodeState) bool { return n.Entry.Name == name && n.Suspected })
}

// promotion checks that exactly one promotion was proposed, and returns it.
func (f *fixture) promotion() registry.Promote {
	f.t.Helper()
	ps := f.promotions()
	require.Len(f.t, ps, 1, "%+v", f.logs)
	return ps[0]
}

func (f *fixture) promotions() []registry.Promote {
	var out []registry.Promote
	for _, c := range f.proposed {
		if c.Promote != nil {
			out = append(out, *c.Promote)
		}
	}
	return out
}

// reportServing makes a node report that it is serving as the primary.
func (f *fixture) reportServing(name string) {
	f.nodes[name].Maps = []protocol.MapReport{{Epoch: f.reg.Maps[0].Epoch, Position: protocol.Position{Epoch: f.reg.Maps[0].Epoch, Seq: 11}, Serving: true}}
}

func (f *fixture) logged(text string) (out []Effect) {
	for _, e := range f.logs {
		if e.Text == text {
			out = append(out, e)
		}
	}
	return out
}

// corrupt marks all of a node's journals as corrupt.
func (f *fixture) corrupt(name string) {
	n := f.nodes[name]
	n.Maps = slices.Clone(n.Maps)
	if len(n.Maps) == 0 { // the monitor aliases the old slice
		n.Maps = []protocol.MapReport{{}}
	}
	for i := range n.Maps {
		n.Maps[i].State = protocol.StateCorrupt
	}
}

const ms = time.Millisecond

var testTime = time.Date(2026, 3, 14, 15, 9, 26, 0, time.UTC)

// incarnation returns the nth incarnation of a test node.
func incarnation(n uint64) protocol.Incarnation {
	return protocol.Incarnation{Count: n, Nonce: fmt.Sprintf("n%d", n)}
}

// replicaID returns the nth incarnation of replica u.
func replicaID(u protocol.UUID, n uint64) protocol.ReplicaIncarnation {
	return protocol.ReplicaIncarnation{UUID: u, Incarnation: incarnation(n)}
}
