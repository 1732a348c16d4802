package failover

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/protocol/registry/registrytest"
	"understudy.example/pkg/testkit/testsize"
)

// pair is one cluster with two monitors. One ticks each millisecond, the other only at
// NextTick. Both must do the same.
type pair struct {
	t             *testing.T
	rng           *rand.Rand
	often, seldom *Monitor
	reg           registry.Registry
	now           time.Time
	nodes         map[string]*protocol.NodeReport
	away, rejects map[string]bool
	mute          map[string]bool // nodes that answer probes, but send no heartbeats
	later         []happening
	ticks         int // of the monitor that uses NextTick
	effects       int
	promoted      int
}

// happening is an event for both monitors.
type happening struct {
	at time.Time
	do func()
}

func pairOf(t *testing.T, seed uint64) *pair {
	t.Helper()
	reg := registrytest.Bootstrapped(t, "A", "B").Reg
	p := &pair{
		t: t, rng: rand.New(rand.NewPCG(seed, 0)), now: wall, nodes: map[string]*protocol.NodeReport{},
		away: map[string]bool{}, rejects: map[string]bool{}, mute: map[string]bool{},
	}
	reg.Settings.ReplicationFactor = 1 + p.rng.IntN(3)
	reg.Settings.ReplaceAfter = []protocol.Duration{0, protocol.Duration(700 * ms), protocol.Duration(2 * time.Second)}[p.rng.IntN(3)]
	p.reg = reg
	for _, name := range sortedKeys(reg.Nodes) {
		n := reg.Nodes[name]
		p.nodes[name] = &protocol.NodeReport{Cluster: reg.Cluster, Name: name, UUID: n.UUID, Incarnation: n.Incarnation, Address: n.Address, Priority: n.Priority, Maps: []protocol.MapReport{{Epoch: 1}}}
		p.beats(name)
	}
	cfg := DefaultConfig()
	p.often, p.seldom = New(cfg, reg, wall), New(cfg, reg, wall)
	p.tell(func(m *Monitor) { m.SetLeader(true, p.now) })
	p.in(p.upTo(400), p.mishap)
	return p
}

func (p *pair) upTo(millis int) time.Duration { return ms/2 + ms*time.Duration(p.rng.IntN(millis)) }

func (p *pair) in(d time.Duration, do func()) {
	p.later = append(p.later, happening{p.now.Add(d), do})
	slices.SortStableFunc(p.later, func(a, b happening) int { return a.at.Compare(b.at) })
}

// tell passes an event to both monitors.
func (p *pair) tell(event func(m *Monitor)) {
	for _, m := range []*Monitor{p.often, p.seldom} {
		m.Awake(p.now)
		event(m)
	}
	p.carryOut()
}

// runs lets time pass.
func (p *pair) runs(long time.Duration) {
	for end := p.now.Add(long); p.now.Before(end); {
		tick := p.now.Truncate(ms).Add(ms)
		for len(p.later) > 0 && p.later[0].at.Before(tick) {
			h := p.later[0]
			p.later = p.later[1:]
			if h.at.After(p.now) { // a suspended process must not go back in time
				p.now = h.at
			}
			h.do()
			tick = p.now.Truncate(ms).Add(ms)
		}
		p.now = tick
		p.often.Tick(p.now)
		if !p.seldom.NextTick().After(p.now) {
			p.seldom.Tick(p.now)
			p.ticks++
		}
		p.carryOut()
	}
}

// carryOut requires that both have the same effects, and carries them out.
func (p *pair) carryOut() {
	often, seldom := p.often.Effects(), p.seldom.Effects()
	require.Equal(p.t, brief(often), brief(seldom), "at %s", p.now.Sub(wall))
	require.Equal(p.t, often, seldom, "at %s", p.now.Sub(wall))
	p.effects += len(often)
	for _, e := range often {
		switch e.Kind {
		case EffectProbe:
			p.in(p.upTo(100), func() { p.responds(e) })
		case EffectPropose:
			if p.rng.IntN(20) > 0 {
				p.in(p.upTo(30), func() { p.applies(e.Command) })
			}
		case EffectQuiesce:
			a := QuiesceResponse{Map: e.Map, Request: e.Request}
			if p.rng.IntN(3) == 0 {
				a.Err = "it does not want to"
			}
			p.in(p.upTo(200), func() { p.tell(func(m *Monitor) { m.QuiesceResponded(a, p.now) }) })
		case EffectQueryPeers:
			if p.rng.IntN(3) == 0 {
				p.in(p.upTo(50), func() { p.tell(func(m *Monitor) { m.PeerContact("m2", e.Node, 10*ms, p.now) }) })
			}
		case EffectFailover:
			p.promoted++
			if p.rng.IntN(2) == 0 {
				p.in(p.upTo(100), func() {
					p.tell(func(m *Monitor) { m.Responded(0, e.Report.Epoch, p.now, 1, p.now) })
				})
			}
		case EffectTestDisk: // the reports of the nodes change at random
		case EffectLog, EffectResponded, EffectRequestDone, EffectTransferLead, EffectRaiseLevel, EffectReach:
		}
	}
}

// brief describes effects in words, so that the first difference is easy to see.
func brief(effects []Effect) (out []string) {
	for _, e := range effects {
		out = append(out, fmt.Sprint(e.Kind, " ", e.Node, " ", e.Text, " ", e.Detail))
	}
	return out
}

func (p *pair) responds(e Effect) {
	outcome, report := ProbeSilent, protocol.NodeReport{}
	switch {
	case p.rejects[e.Node] || p.nodes[e.Node] == nil:
		outcome = ProbeRefused
	case !p.away[e.Node]:
		outcome, report = ProbeResponded, p.says(e.Node)
	}
	p.tell(func(m *Monitor) { m.ProbeDone(e.Node, e.Probe, outcome, report, p.now) })
}

func (p *pair) applies(c registry.Command) {
	c.At = p.now
	if next, err := p.reg.Apply(c); err == nil {
		p.reg = next
		p.tell(func(m *Monitor) { m.SetRegistry(p.reg, p.now) })
	}
}

// says returns a node's report. A new primary begins to serve after a while, and its
// standbys then return to the in-sync set.
func (p *pair) says(name string) protocol.NodeReport {
	n := p.nodes[name]
	config := p.reg.Maps[0]
	g := &n.Maps[0]
	g.Position.Seq += protocol.Seq(p.rng.IntN(3))
	g.Serving = config.Primary == (protocol.ReplicaIncarnation{UUID: n.UUID, Incarnation: n.Incarnation}) && g.Epoch == config.Epoch && p.rng.IntN(10) > 0
	if g.Serving && p.rng.IntN(5) == 0 {
		p.in(p.upTo(20), func() { p.regroups(n) })
	}
	g.Epoch, g.Version = config.Epoch, config.Version
	out := *n
	out.Maps = slices.Clone(n.Maps)
	return out
}

// regroups makes a primary request all running members as the in-sync set.
func (p *pair) regroups(n *protocol.NodeReport) {
	config := p.reg.Maps[0]
	set := []protocol.UUID{n.UUID}
	for _, name := range sortedKeys(p.nodes) {
		if o := p.nodes[name]; o != n && config.IsMember(o.UUID) && !p.away[name] && !p.rejects[name] {
			set = append(set, o.UUID)
		}
	}
	inSync := slices.Clone(config.InSync)
	slices.Sort(set)
	slices.Sort(inSync)
	if !slices.Equal(set, inSync) {
		p.applies(registry.Command{ChangeInSync: &protocol.ChangeInSync{Version: config.Version, Epoch: config.Epoch, Primary: protocol.ReplicaIncarnation{UUID: n.UUID, Incarnation: n.Incarnation}, InSync: set}})
	}
}

func (p *pair) beats(name string) {
	p.in(99*ms+p.upTo(2), func() {
		if !p.away[name] && !p.rejects[name] && !p.mute[name] {
			report := p.says(name)
			p.tell(func(m *Monitor) { _ = m.Heard(report, p.now) })
		}
		p.beats(name)
	})
}

// heals ends the faults of a node.
func (p *pair) heals(name string) {
	n := p.nodes[name]
	if p.rejects[name] && p.rng.IntN(2) > 0 {
		n.Incarnation.Count++
	}
	p.away[name], p.rejects[name], p.mute[name] = false, false, false
	n.Disk.OldestUnsyncedMS, n.Disk.Full, n.Stopping, n.State = 0, false, false, protocol.StateStandby
	p.applies(registry.Command{SetMaintenance: &registry.SetMaintenance{Node: name}})
	p.tell(func(m *Monitor) { m.SetLeader(true, p.now) })
}

// mishap causes a fault, or gives an operator's order.
func (p *pair) mishap() {
	p.in(p.upTo(900), p.mishap)
	names := sortedKeys(p.nodes)
	name := names[p.rng.IntN(len(names))]
	n := p.nodes[name]
	p.in(p.upTo(1500), func() { p.heals(name) })
	switch p.rng.IntN(16) {
	case 0, 1:
		p.away[name] = !p.away[name]
	case 2, 3:
		p.rejects[name] = !p.rejects[name]
		if p.rejects[name] {
			p.tell(func(m *Monitor) { m.ConnClosed(name, n.Incarnation, p.now) })
		}
	case 4:
		n.Disk.OldestUnsyncedMS = []int64{0, 30, 3000}[p.rng.IntN(3)]
	case 5:
		n.Disk.Full = !n.Disk.Full
	case 6:
		n.Stopping = !n.Stopping
	case 7:
		p.applies(registry.Command{SetMaintenance: &registry.SetMaintenance{Node: name, On: p.rng.IntN(2) == 0}})
	case 8:
		s := p.reg.Settings
		s.Paused = !s.Paused
		p.applies(registry.Command{SetSettings: &registry.SetSettings{Settings: s, DecidedOn: &p.reg.Settings}})
	case 9:
		p.tell(func(m *Monitor) { _, _ = m.Switchover(AdminRequest{To: name}, p.now) })
	case 10:
		p.tell(func(m *Monitor) { _, _ = m.FailOver(AdminRequest{}, p.now) })
	case 11:
		leads := p.rng.IntN(3) > 0
		p.tell(func(m *Monitor) { m.SetLeader(leads, p.now) })
	case 12:
		// A pause is measured from the last event, so both monitors need the same one.
		p.tell(func(*Monitor) {})
		p.now = p.now.Add(210*ms + p.upTo(400)) // the process is suspended
	case 13:
		if p.rng.IntN(5) == 0 {
			p.applies(registry.Command{Remove: &registry.Remove{Node: name}})
		}
	case 14:
		state := protocol.StateStandby
		if p.rng.IntN(3) == 0 {
			state = protocol.StateCorrupt
		}
		n.Maps = slices.Clone(n.Maps)
		for i := range n.Maps {
			n.Maps[i].State = state
		}
	case 15:
		for _, name := range names {
			p.mute[name] = p.rng.IntN(2) == 0
		}
	}
}

func TestTickingAtTheDeadlinesDecidesTheSame(t *testing.T) {
	testsize.FullOnly(t)
	ticks, effects, promoted := 0, 0, 0
	const worlds, each = 24, 10 * time.Second
	for seed := range uint64(worlds) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			p := pairOf(t, seed)
			p.runs(each)
			ticks, effects, promoted = ticks+p.ticks, effects+p.effects, promoted+p.promoted
		})
	}
	require.Greater(t, promoted, worlds, "the worlds are too quiet to tell anything")
	require.Less(t, ticks, worlds*int(each/ms)/10, "it ticks about as often as without deadlines")
	t.Logf("%d effects, %d promotions, %d of %d ticks", effects, promoted, ticks, worlds*int(each/ms))
}

func TestAMonitorAtRestSeldomTicks(t *testing.T) {
	p := pairOf(t, 1)
	p.later = slices.DeleteFunc(p.later, func(h happening) bool { return h.at.Sub(wall) > 110*ms || h.at.Sub(wall) < 90*ms })
	p.runs(2 * time.Second)
	require.False(t, p.seldom.TickDue())
	p.ticks = 0
	p.runs(10 * time.Second)
	require.LessOrEqual(t, p.ticks, 10*15, "at most as often as the bound of sleep asks for")
}

func TestSettingsAtTheirBoundsAreTaken(t *testing.T) {
	for name, change := range map[string]func(*protocol.Settings){
		"interval": func(s *protocol.Settings) { s.HeartbeatInterval = s.HeartbeatExpiry / 2 },
		"retry":    func(s *protocol.Settings) { s.RetryInterval = 10 * s.HeartbeatExpiry },
		"copies":   func(s *protocol.Settings) { s.ReplicationFactor, s.MinReplicas = 9, 9 },
		"hold":     func(s *protocol.Settings) { s.Hold = protocol.Duration(5 * time.Minute) },
		"expiry": func(s *protocol.Settings) {
			s.HeartbeatExpiry, s.ReplaceAfter = protocol.Duration(time.Hour), protocol.Duration(365*24*time.Hour)
		},
		"spread": func(s *protocol.Settings) { s.Reads = protocol.ReadsSpread },
		"reads":  func(s *protocol.Settings) { s.Reads = "" }, // of an older registry
		"replace": func(s *protocol.Settings) {
			s.HeartbeatExpiry, s.ReplaceAfter = protocol.Duration(time.Second), protocol.Duration(2*time.Second)
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := protocol.DefaultSettings()
			change(&s)
			require.NoError(t, s.Validate())
			silent := New(DefaultConfig(), registry.Registry{Settings: s}, wall).Prediction(0, wall).Silent
			require.Greater(t, silent, time.Duration(s.HeartbeatExpiry), "the sum of the times is one")
		})
	}
}
