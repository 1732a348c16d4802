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

// monitorPair feeds the same events to two monitors, which must produce identical effects. eager ticks every
// millisecond, and lazy only at NextTick.
type monitorPair struct {
	t                      *testing.T
	rng                    *rand.Rand
	eager, lazy            *Monitor
	reg                    registry.Registry
	now                    time.Time
	nodes                  map[string]*protocol.NodeReport
	unresponsive, refusing map[string]bool
	probeOnly              map[string]bool // nodes that respond to probes but send no heartbeats
	queue                  []scheduledEvent
	ticks                  int // ticks of the lazy monitor
	effects                int
	promoted               int
}

// scheduledEvent is a future event for both monitors.
type scheduledEvent struct {
	at time.Time
	do func()
}

func newMonitorPair(t *testing.T, seed uint64) *monitorPair {
	t.Helper()
	reg := registrytest.Bootstrapped(t, "A", "B").Reg
	p := &monitorPair{
		t: t, rng: rand.New(rand.NewPCG(seed, 0)), now: testTime, nodes: map[string]*protocol.NodeReport{},
		unresponsive: map[string]bool{}, refusing: map[string]bool{}, probeOnly: map[string]bool{},
	}
	reg.Settings.ReplicationFactor = 1 + p.rng.IntN(3)
	reg.Settings.ReplaceAfter = []protocol.Duration{0, protocol.Duration(700 * ms), protocol.Duration(2 * time.Second)}[p.rng.IntN(3)]
	p.reg = reg
	for _, name := range sortedKeys(reg.Nodes) {
		n := reg.Nodes[name]
		p.nodes[name] = &protocol.NodeReport{
			Cluster: reg.Cluster, Name: name, UUID: n.UUID, Incarnation: n.Incarnation, Address: n.Address,
			Priority: n.Priority, Maps: []protocol.MapReport{{Epoch: 1}},
		}
		p.startHeartbeats(name)
	}
	cfg := DefaultConfig()
	p.eager, p.lazy = New(cfg, reg, testTime), New(cfg, reg, testTime)
	p.deliver(func(m *Monitor) { m.SetLeader(true, p.now) })
	p.after(p.upTo(400), p.injectFault)
	return p
}

func (p *monitorPair) upTo(millis int) time.Duration {
	return ms/2 + ms*time.Duration(p.rng.IntN(millis))
}

func (p *monitorPair) after(d time.Duration, do func()) {
	p.queue = append(p.queue, scheduledEvent{p.now.Add(d), do})
	slices.SortStableFunc(p.queue, func(a, b scheduledEvent) int { return a.at.Compare(b.at) })
}

// deliver passes an event to both monitors.
func (p *monitorPair) deliver(event func(m *Monitor)) {
	for _, m := range []*Monitor{p.eager, p.lazy} {
		m.DetectPause(p.now)
		event(m)
	}
	p.runEffects()
}

// advance advances the clock, running the events and ticks that become due.
func (p *monitorPair) advance(duration time.Duration) {
	for end := p.now.Add(duration); p.now.Before(end); {
		tick := p.now.Truncate(ms).Add(ms)
		for len(p.queue) > 0 && p.queue[0].at.Before(tick) {
			h := p.queue[0]
			p.queue = p.queue[1:]
			if h.at.After(p.now) { // keep the clock monotonic after a suspension
				p.now = h.at
			}
			h.do()
			tick = p.now.Truncate(ms).Add(ms)
		}
		p.now = tick
		p.eager.Tick(p.now)
		if !p.lazy.NextTick().After(p.now) {
			p.lazy.Tick(p.now)
			p.ticks++
		}
		p.runEffects()
	}
}

// runEffects checks that both monitors produced the same effects, and executes them.
func (p *monitorPair) runEffects() {
	eagerEffects, lazyEffects := p.eager.Effects(), p.lazy.Effects()
	require.Equal(p.t, summarize(eagerEffects), summarize(lazyEffects), "at %s", p.now.Sub(testTime))
	require.Equal(p.t, eagerEffects, lazyEffects, "at %s", p.now.Sub(testTime))
	p.effects += len(eagerEffects)
	for _, e := range eagerEffects {
		switch e.Kind {
		case EffectProbe:
			p.after(p.upTo(100), func() { p.respond(e) })
		case EffectPropose:
			if p.rng.IntN(20) > 0 {
				p.after(p.upTo(30), func() { p.apply(e.Command) })
			}
		case EffectQuiesce:
			a := QuiesceResponse{Map: e.Map, Request: e.Request}
			if p.rng.IntN(3) == 0 {
				a.Err = "rejected"
			}
			p.after(p.upTo(200), func() { p.deliver(func(m *Monitor) { m.HandleQuiesceResponse(a, p.now) }) })
		case EffectQueryPeers:
			if p.rng.IntN(3) == 0 {
				p.after(p.upTo(50), func() { p.deliver(func(m *Monitor) { m.HandlePeerContact("m2", e.Node, 10*ms, p.now) }) })
			}
		case EffectFailover:
			p.promoted++
			if p.rng.IntN(2) == 0 {
				p.after(p.upTo(100), func() {
					p.deliver(func(m *Monitor) { m.RecordFirstResponse(0, e.Report.Epoch, p.now, 1, p.now) })
				})
			}
		case EffectTestDisk: // node reports change at random anyway
		case EffectLog, EffectFirstResponse, EffectRequestDone, EffectTransferLeadership, EffectRaiseLevel, EffectCheckReachability:
		}
	}
}

// summarize formats effects so that a diff is easy to read.
func summarize(effects []Effect) (out []string) {
	for _, e := range effects {
		out = append(out, fmt.Sprint(e.Kind, " ", e.Node, " ", e.Text, " ", e.Detail))
	}
	return out
}

func (p *monitorPair) respond(e Effect) {
	outcome, report := ProbeTimedOut, protocol.NodeReport{}
	switch {
	case p.refusing[e.Node] || p.nodes[e.Node] == nil:
		outcome = ProbeRefused
	case !p.unresponsive[e.Node]:
		outcome, report = ProbeResponded, p.report(e.Node)
	}
	p.deliver(func(m *Monitor) { m.HandleProbeResult(e.Node, e.Probe, outcome, report, p.now) })
}

func (p *monitorPair) apply(c registry.Command) {
	c.At = p.now
	if next, err := p.reg.Apply(c); err == nil {
		p.reg = next
		p.deliver(func(m *Monitor) { m.SetRegistry(p.reg, p.now) })
	}
}

// report returns a node's next report. A new primary starts serving after a while, and then re-adds its standbys to the
// in-sync set.
func (p *monitorPair) report(name string) protocol.NodeReport {
	n := p.nodes[name]
	config := p.reg.Maps[0]
	g := &n.Maps[0]
	g.Position.Seq += protocol.Seq(p.rng.IntN(3))
	g.Serving = config.Primary == (protocol.ReplicaIncarnation{UUID: n.UUID, Incarnation: n.Incarnation}) && g.Epoch == config.Epoch && p.rng.IntN(10) > 0
	if g.Serving && p.rng.IntN(5) == 0 {
		p.after(p.upTo(20), func() { p.reconcileInSync(n) })
	}
	g.Epoch, g.Version = config.Epoch, config.Version
	out := *n
	out.Maps = slices.Clone(n.Maps)
	return out
}

// reconcileInSync has primary n propose all running members as the in-sync set.
func (p *monitorPair) reconcileInSync(n *protocol.NodeReport) {
	config := p.reg.Maps[0]
	set := []protocol.UUID{n.UUID}
	for _, name := range sortedKeys(p.nodes) {
		if o := p.nodes[name]; o != n && config.IsMember(o.UUID) && !p.unresponsive[name] && !p.refusing[name] {
			set = append(set, o.UUID)
		}
	}
	inSync := slices.Clone(config.InSync)
	slices.Sort(set)
	slices.Sort(inSync)
	if !slices.Equal(set, inSync) {
		p.apply(registry.Command{
			ChangeInSync: &protocol.ChangeInSync{
				Version: config.Version, Epoch: config.Epoch,
				Primary: protocol.ReplicaIncarnation{UUID: n.UUID, Incarnation: n.Incarnation}, InSync: set,
			},
		})
	}
}

func (p *monitorPair) startHeartbeats(name string) {
	p.after(99*ms+p.upTo(2), func() {
		if !p.unresponsive[name] && !p.refusing[name] && !p.probeOnly[name] {
			report := p.report(name)
			p.deliver(func(m *Monitor) { _ = m.HandleHeartbeat(report, p.now) })
		}
		p.startHeartbeats(name)
	})
}

// heal clears a node's faults.
func (p *monitorPair) heal(name string) {
	n := p.nodes[name]
	if p.refusing[name] && p.rng.IntN(2) > 0 {
		n.Incarnation.Count++
	}
	p.unresponsive[name], p.refusing[name], p.probeOnly[name] = false, false, false
	n.Disk.OldestUnsyncedMS, n.Disk.Full, n.Stopping, n.State = 0, false, false, protocol.StateStandby
	p.apply(registry.Command{SetMaintenance: &registry.SetMaintenance{Node: name}})
	p.deliver(func(m *Monitor) { m.SetLeader(true, p.now) })
}

// injectFault injects a random fault or admin request, and schedules the next one.
func (p *monitorPair) injectFault() {
	p.after(p.upTo(900), p.injectFault)
	names := sortedKeys(p.nodes)
	name := names[p.rng.IntN(len(names))]
	n := p.nodes[name]
	p.after(p.upTo(1500), func() { p.heal(name) })
	switch p.rng.IntN(16) {
	case 0, 1:
		p.unresponsive[name] = !p.unresponsive[name]
	case 2, 3:
		p.refusing[name] = !p.refusing[name]
		if p.refusing[name] {
			p.deliver(func(m *Monitor) { m.HandleConnClosed(name, n.Incarnation, p.now) })
		}
	case 4:
		n.Disk.OldestUnsyncedMS = []int64{0, 30, 3000}[p.rng.IntN(3)]
	case 5:
		n.Disk.Full = !n.Disk.Full
	case 6:
		n.Stopping = !n.Stopping
	case 7:
		p.apply(registry.Command{SetMaintenance: &registry.SetMaintenance{Node: name, On: p.rng.IntN(2) == 0}})
	case 8:
		s := p.reg.Settings
		s.Paused = !s.Paused
		p.apply(registry.Command{SetSettings: &registry.SetSettings{Settings: s, Expected: &p.reg.Settings}})
	case 9:
		p.deliver(func(m *Monitor) { _, _ = m.Switchover(AdminRequest{To: name}, p.now) })
	case 10:
		p.deliver(func(m *Monitor) { _, _ = m.FailOver(AdminRequest{}, p.now) })
	case 11:
		isLeader := p.rng.IntN(3) > 0
		p.deliver(func(m *Monitor) { m.SetLeader(isLeader, p.now) })
	case 12:
		// A pause is measured from the last event, so give both monitors the same one.
		p.deliver(func(*Monitor) {})
		p.now = p.now.Add(210*ms + p.upTo(400)) // suspend the process
	case 13:
		if p.rng.IntN(5) == 0 {
			p.apply(registry.Command{Remove: &registry.Remove{Node: name}})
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
			p.probeOnly[name] = p.rng.IntN(2) == 0
		}
	}
}

func TestNextTick_MatchesContinuousTicking(t *testing.T) {
	testsize.FullOnly(t)
	ticks, effects, promoted := 0, 0, 0
	const seeds, runTime = 24, 10 * time.Second
	for seed := range uint64(seeds) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			p := newMonitorPair(t, seed)
			p.advance(runTime)
			ticks, effects, promoted = ticks+p.ticks, effects+p.effects, promoted+p.promoted
		})
	}
	require.Greater(t, promoted, seeds, "insufficient coverage")
	require.Less(t, ticks, seeds*int(runTime/ms)/10, "deadlines save too few ticks")
	t.Logf("%d effects, %d promotions, %d of %d ticks", effects, promoted, ticks, seeds*int(runTime/ms))
}

func TestNextTick_IsRareWhenIdle(t *testing.T) {
	p := newMonitorPair(t, 1)
	p.queue = slices.DeleteFunc(p.queue, func(h scheduledEvent) bool { return h.at.Sub(testTime) > 110*ms || h.at.Sub(testTime) < 90*ms })
	p.advance(2 * time.Second)
	require.False(t, p.lazy.TickDue())
	p.ticks = 0
	p.advance(10 * time.Second)
	require.LessOrEqual(t, p.ticks, 10*15, "only as often as suspension detection requires")
}

func TestMonitor_AcceptsBoundarySettings(t *testing.T) {
	for name, change := range map[string]func(*protocol.Settings){
		"interval": func(s *protocol.Settings) { s.HeartbeatInterval = s.HeartbeatExpiry / 2 },
		"retry":    func(s *protocol.Settings) { s.RetryInterval = 10 * s.HeartbeatExpiry },
		"copies":   func(s *protocol.Settings) { s.ReplicationFactor, s.MinReplicas = 9, 9 },
		"hold":     func(s *protocol.Settings) { s.RequestTimeout = protocol.Duration(5 * time.Minute) },
		"expiry": func(s *protocol.Settings) {
			s.HeartbeatExpiry, s.ReplaceAfter = protocol.Duration(time.Hour), protocol.Duration(365*24*time.Hour)
		},
		"spread": func(s *protocol.Settings) { s.Reads = protocol.ReadsSpread },
		"replace": func(s *protocol.Settings) {
			s.HeartbeatExpiry, s.ReplaceAfter = protocol.Duration(time.Second), protocol.Duration(2*time.Second)
		},
	} {
		t.Run(name, func(t *testing.T) {
			s := protocol.DefaultSettings()
			change(&s)
			require.NoError(t, s.Validate())
			failoverTime := New(DefaultConfig(), registry.Registry{Settings: s}, testTime).Prediction(0, testTime).TimeoutFailoverTime
			require.Greater(t, failoverTime, time.Duration(s.HeartbeatExpiry), "the sum of the timeouts must not overflow")
		})
	}
}
