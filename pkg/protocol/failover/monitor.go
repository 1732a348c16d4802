// Package failover decides, for the leading monitor, when another replica becomes primary,
// which one, and which nodes have a copy of a map.
//
// For each map, the monitor computes the facts (facts.go). The first row of the table that
// fits them is the verdict (rules.go). Whether a node is down is decided in suspicion.go, and
// which replica can be promoted in candidate.go.
package failover

import (
	"slices"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// Monitor is the state machine of one monitor. It watches the nodes, and decides by
// [Rules] what to propose to the registry. It is not safe for concurrent use.
type Monitor struct {
	cluster
	allMaps  map[protocol.MapID]*watchedMap
	probes   uint64
	orders   uint64
	lastTick time.Time
	lastRun  time.Time // when the process was last seen to run
	tickDue  bool      // see TickDue
	upkeep   upkeep
	out      []Effect
}

// watchedMap is what the monitor remembers about a map besides its configuration.
type watchedMap struct {
	rule              Rule             // that applied last
	ruleLogged        string           // that was logged last
	refusal           string           // why no replica was promoted, as logged last
	failover          *Failover        // the change of the primary under way
	unrecorded        *Failover        // a complete change that is not in the history yet
	unrecordedVersion protocol.Version // the version at which it completed
	plan              *plan
	retry             retry
	waitLogged        string // why a switchover waits, as logged last
	// proposed is when a command was last proposed, and proposedOn the version on which
	// it was decided. The rules wait for its outcome.
	proposed   time.Time
	proposedOn protocol.Version
	since      since // as of the last judgement
	// committed is the highest position that any node has reported as committed.
	committed protocol.Position
	trail     trail
}

// New returns a monitor that has just started.
func New(cfg Config, reg registry.Registry, now time.Time) *Monitor {
	m := &Monitor{
		cluster: cluster{cfg: cfg, began: now, nodes: map[string]*watchedNode{}, refused: refusedNodes{}},
		allMaps: map[protocol.MapID]*watchedMap{}, lastTick: now, lastRun: now,
	}
	m.upkeep = upkeep{Monitor: m, stampedAt: now}
	m.learn("has just started", 0, now)
	m.adopt(reg, now)
	return m
}

// learn stops the monitor from judging any node for one expiry. Before, it could hear no node
// for the time of silence, which does not count against them.
func (m *Monitor) learn(why string, silence time.Duration, now time.Time) {
	m.learningSince, m.whyLearning = now, "this monitor "+why+", and waits for the nodes' heartbeats: ask again in a moment"
	for _, w := range m.nodes {
		w.missing = later(w.missing, m.began).Add(silence)
	}
}

// Effects returns the pending actions in order, and clears them.
func (m *Monitor) Effects() []Effect {
	out := m.out
	m.out = nil
	return out
}

func (m *Monitor) emit(e Effect) { m.out = append(m.out, e) }

func (m *Monitor) log(level LogLevel, node, text, detail string) {
	m.emit(Effect{Kind: EffectLog, Level: level, Node: node, Text: text, Detail: detail})
}

// Lead sets whether this monitor leads the registry. Only the leader decides.
func (m *Monitor) Lead(leader bool, now time.Time) {
	if leader == m.leader {
		return
	}
	if leader {
		for _, w := range m.nodes {
			w.reach = reach{} // only the leader asks
		}
	}
	m.leader = leader
	m.judge(now)
}

// Registry sets the newest state of the registry.
func (m *Monitor) Registry(reg registry.Registry, now time.Time) {
	if changed := m.adopt(reg, now); len(changed) > 0 {
		m.judgeMaps(changed, now) // the next tick judges all others
	} else {
		m.judge(now)
	}
}

// adopt stores the registry's state. It returns the maps with a new version, in order.
func (m *Monitor) adopt(reg registry.Registry, now time.Time) (changed []protocol.MapID) {
	m.load = reg.Load()
	if reg.Stamps.Newest() != m.reg.Stamps.Newest() {
		m.upkeep.stampedAt = now
	}
	for id, g := range m.allMaps {
		if _, ok := reg.Maps[id]; ok {
			continue
		}
		if p := g.plan; p != nil {
			m.emit(Effect{Kind: EffectOrderDone, Map: id, Node: p.name, Order: p.order, Text: "the map was dropped"})
		}
		delete(m.allMaps, id)
	}
	for id, rec := range reg.Maps {
		if rec.Version != m.reg.Maps[id].Version {
			m.changedAt = now
			changed = append(changed, id)
		}
		m.watchedMap(id).adopt(reg, m.reg.Maps[id], rec, now)
	}
	m.reg = reg
	for name, w := range m.nodes {
		if _, ok := reg.Nodes[name]; !ok && w.entry.Name != "" {
			delete(m.nodes, name) // its entry was deleted
		}
	}
	for name, entry := range reg.Nodes {
		w := m.node(name)
		if w.entry.Boot != entry.Boot {
			m.changedAt = now
		}
		w.adoptEntry(entry)
		w.adoptRefused()
	}
	m.registered, m.directories = nil, map[protocol.UUID]*watchedNode{}
	for _, name := range sortedKeys(m.nodes) {
		if w := m.nodes[name]; w.entry.Name != "" {
			m.registered = append(m.registered, w)
			m.directories[w.entry.UUID] = w
		}
	}
	slices.Sort(changed)
	return changed
}

func (m *Monitor) watchedMap(id protocol.MapID) *watchedMap {
	g := m.allMaps[id]
	if g == nil {
		g = &watchedMap{}
		m.allMaps[id] = g
	}
	return g
}

// Tick handles the passing of time. The caller calls it at [Monitor.NextTick].
// Additional calls do no harm.
func (m *Monitor) Tick(now time.Time) {
	m.Awake(now)
	m.lastTick = now
	before := len(m.out)
	for _, name := range sortedKeys(m.nodes) {
		m.nodes[name].tick(now)
	}
	for _, id := range sortedKeys(m.allMaps) {
		m.allMaps[id].record(m, now)
	}
	m.judge(now)
	m.upkeep.askForSpares(now)
	m.tickDue = len(m.out) > before
}

// judge applies the rules to every map.
func (m *Monitor) judge(now time.Time) { m.judgeMaps(sortedKeys(m.reg.Maps), now) }

// judgeMaps applies the rules to those of these maps that the registry has: to each the first one that
// fits. If the rule has changed the monitor's own state, it applies the rules again.
func (m *Monitor) judgeMaps(ids []protocol.MapID, now time.Time) {
	for _, id := range ids {
		if _, ok := m.reg.Maps[id]; !ok {
			continue
		}
		for again := true; again; {
			s := &decision{facts: m.facts(id, now), m: m}
			s.observe()
			s.apply()
			again = s.judgeAgain
		}
	}
	m.upkeep.run(now)
	m.tickDue = true
}
