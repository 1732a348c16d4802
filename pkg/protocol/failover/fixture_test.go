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

// desk is a monitor with simulated nodes and a registry. The nodes send heartbeats and
// answer probes, and the registry applies what the monitor proposes.
type desk struct {
	t   *testing.T
	m   *Monitor
	reg registry.Registry
	now time.Time
	// nodes has the report of each node. Silent nodes do not respond. Refusing ones
	// have no process that listens.
	nodes            map[string]*protocol.NodeReport
	silent, refusing map[string]bool
	mute             map[string]bool      // nodes that answer probes, but send no heartbeats
	elsewhere        *protocol.NodeReport // another process that reports under a node's name
	refusingAt       string               // an address that a node has left
	keep             bool                 // proposals wait in proposed
	closed           []string             // nodes that answer no new connections, since closedAt
	closedAt         time.Time

	probed   []probed
	probes   []Effect    // unanswered ones to silent nodes
	sent     []time.Time // when each was sent
	proposed []registry.Command
	story    []Effect
	finished []Failover
	seals    []Effect
	ended    []Effect // finished orders
	asked    []string // nodes about which the other monitors were asked
	yields   []Effect
	rules    map[string]bool
}

type probed struct {
	node string
	at   time.Time
}

// at returns a monitor that leads and has finished learning.
func at(t *testing.T, reg registry.Registry) *desk {
	t.Helper()
	d := deskOf(t, reg)
	d.passes(400 * ms)
	d.forget()
	return d
}

func deskOf(t *testing.T, reg registry.Registry) *desk {
	t.Helper()
	d := &desk{t: t, reg: reg, now: wall, nodes: map[string]*protocol.NodeReport{}, silent: map[string]bool{}, refusing: map[string]bool{}, mute: map[string]bool{}, rules: map[string]bool{}}
	for _, n := range reg.Nodes {
		r := reg.Maps[0]
		d.nodes[n.Name] = &protocol.NodeReport{
			Cluster: reg.Cluster, Name: n.Name, UUID: n.UUID, Boot: n.Boot, Address: n.Address, Priority: n.Priority,
			Maps: []protocol.MapReport{{Epoch: r.Epoch, Position: protocol.Position{Epoch: r.Epoch, Seq: 10}, Serving: r.Primary.UUID == n.UUID}},
		}
	}
	d.m = New(DefaultConfig(), reg, wall)
	d.m.Lead(true, wall)
	d.carryOut()
	return d
}

func (d *desk) forget() {
	d.probed, d.proposed, d.story, d.finished, d.seals, d.ended = nil, nil, nil, nil, nil, nil
	d.asked, d.yields = nil, nil
}

func (d *desk) carryOut() {
	d.t.Helper()
	turns := 0
	for effects := d.m.Effects(); len(effects) > 0; effects = d.m.Effects() {
		turns++
		require.Less(d.t, turns, 100, "one decision leads to another without end")
		for _, e := range effects {
			switch e.Kind {
			case EffectProbe:
				d.probed = append(d.probed, probed{e.Node, d.now})
				d.answer(e)
			case EffectPropose:
				d.proposed = append(d.proposed, e.Command)
				if !d.keep {
					_ = d.applies(e.Command) // a refusal shows in later effects
				}
			case EffectLog:
				d.story = append(d.story, e)
			case EffectAnswered: // the history has it too
			case EffectFailover:
				d.finished = append(d.finished, e.Report)
			case EffectSeal:
				d.seals = append(d.seals, e)
			case EffectOrderDone:
				d.ended = append(d.ended, e)
			case EffectAskPeers:
				d.asked = append(d.asked, e.Node)
			case EffectYield:
				d.yields = append(d.yields, e)
			}
		}
	}
	p := d.m.Prospect(0, d.now)
	require.NotEqual(d.t, p.Candidate == "", p.Reason == "", "a prospect is a candidate or a reason: %+v", p)
	d.rules[p.Rule] = true
}

// applies applies a command to the registry, and gives the monitor the new state.
func (d *desk) applies(c registry.Command) error {
	c.At = d.now
	next, err := d.reg.Apply(c)
	if err == nil {
		d.reg = next
		d.m.Registry(d.reg, d.now)
	}
	return err
}

func (d *desk) answer(e Effect) {
	switch {
	case d.elsewhere != nil && e.Address == d.elsewhere.Address:
		d.m.ProbeDone(e.Node, e.Probe, ProbeAnswered, *d.elsewhere, d.now)
	case d.refusing[e.Node] || e.Address == d.refusingAt:
		d.m.ProbeDone(e.Node, e.Probe, ProbeRefused, protocol.NodeReport{}, d.now)
	case d.silent[e.Node] || d.nodes[e.Node] == nil:
		d.probes, d.sent = append(d.probes, e), append(d.sent, d.now)
	default:
		d.m.ProbeDone(e.Node, e.Probe, ProbeAnswered, *d.nodes[e.Node], d.now)
	}
}

// passes lets time pass, with heartbeats every 100 ms and a tick when one is due.
func (d *desk) passes(t time.Duration) {
	d.t.Helper()
	for range t / (10 * ms) {
		d.now = d.now.Add(10 * ms)
		for len(d.sent) > 0 && d.now.Sub(d.sent[0]) >= 100*ms {
			e := d.probes[0]
			d.probes, d.sent = d.probes[1:], d.sent[1:]
			d.m.ProbeDone(e.Node, e.Probe, ProbeSilent, protocol.NodeReport{}, d.now)
		}
		if d.now.Sub(wall)%(100*ms) == 0 {
			for _, name := range sortedKeys(d.nodes) {
				d.beats(name)
			}
		}
		if !d.now.Before(d.m.NextTick()) {
			d.m.Tick(d.now)
			d.carryOut()
		}
	}
}

// beats sends a node's heartbeat, unless the node is silent.
func (d *desk) beats(name string) {
	d.t.Helper()
	if !d.silent[name] && !d.refusing[name] && !d.mute[name] {
		_ = d.m.Heard(*d.nodes[name], d.now) // a refusal shows in later effects
		d.carryOut()
	}
}

// crashes closes a node's connection. From then on its address refuses connections.
func (d *desk) crashes(name string) {
	d.t.Helper()
	d.refusing[name] = true
	d.m.ConnClosed(name, d.nodes[name].Boot, d.now)
	d.carryOut()
}

// returns starts a node again with another boot or directory.
func (d *desk) returns(name string, as protocol.ReplicaBoot) {
	n := d.nodes[name]
	if n.UUID != as.UUID {
		n.Maps = nil
	}
	n.UUID, n.Boot = as.UUID, as.Boot
	for i := range n.Maps {
		n.Maps[i].Serving = false
	}
	delete(d.silent, name)
	delete(d.refusing, name)
}

func (d *desk) down(name string) bool {
	i := slices.IndexFunc(d.m.Nodes(), func(n NodeState) bool { return n.Entry.Name == name })
	require.GreaterOrEqual(d.t, i, 0)
	return d.m.Nodes()[i].Down
}

func (d *desk) doubts(name string) bool {
	return slices.ContainsFunc(d.m.Nodes(), func(n NodeState) bool { return n.Entry.Name == name && n.Suspected })
}

// promotion requires exactly one new promotion, and returns it.
func (d *desk) promotion() registry.Promote {
	d.t.Helper()
	ps := d.promotions()
	require.Len(d.t, ps, 1, "%+v", d.story)
	return ps[0]
}

func (d *desk) promotions() []registry.Promote {
	var out []registry.Promote
	for _, c := range d.proposed {
		if c.Promote != nil {
			out = append(out, *c.Promote)
		}
	}
	return out
}

// serves makes the primary report that it serves.
func (d *desk) serves(name string) {
	d.nodes[name].Maps = []protocol.MapReport{{Epoch: d.reg.Maps[0].Epoch, Position: protocol.Position{Epoch: d.reg.Maps[0].Epoch, Seq: 11}, Serving: true}}
}

func (d *desk) told(text string) (out []Effect) {
	for _, e := range d.story {
		if e.Text == text {
			out = append(out, e)
		}
	}
	return out
}

// damages makes all journals of a node unusable.
func (d *desk) damages(name string) {
	n := d.nodes[name]
	if n.Maps = slices.Clone(n.Maps); len(n.Maps) == 0 { // the monitor has the old list
		n.Maps = []protocol.MapReport{{}}
	}
	for i := range n.Maps {
		n.Maps[i].State = protocol.StateCorrupt
	}
}

const ms = time.Millisecond

var wall = time.Date(2026, 3, 14, 15, 9, 26, 0, time.UTC)

// boot returns the n-th boot of a test's nodes.
func boot(n uint64) protocol.Boot { return protocol.Boot{Count: n, Nonce: fmt.Sprintf("n%d", n)} }

// of returns the n-th boot of a replica.
func of(u protocol.UUID, n uint64) protocol.ReplicaBoot {
	return protocol.ReplicaBoot{UUID: u, Boot: boot(n)}
}
