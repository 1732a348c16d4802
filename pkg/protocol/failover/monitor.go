// Package failover decides, for the leading monitor, when another replica becomes primary,
// which one, and which nodes have a copy of a map.
//
// For each map, the monitor computes the facts (facts.go). The first row of the table that
// fits them is the verdict (rules.go). Whether a node is down is decided in suspicion.go, and
// which replica can be promoted in candidate.go.
package failover

import (
	"cmp"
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

// Config holds the monitor's time limits that are not cluster settings.
type Config struct {
	// FastInterval is the pause between probes after a connection was refused or
	// closed.
	FastInterval time.Duration
	// BirthWait is how long to wait for more nodes after the first, before a new map
	// gets its members.
	BirthWait time.Duration
	// DiskStall is how long the primary may be busy with one write to its disk, or with one
	// batch, before a standby with a faster disk is promoted.
	DiskStall time.Duration
	// TakeOver is how long a new primary with a full disk may take to serve before
	// another standby is promoted.
	TakeOver time.Duration
	// ProposeAgain is how long to wait for the outcome of a command before deciding
	// again.
	ProposeAgain time.Duration
	// SleptAfter is the gap between two events or ticks that means that the process was
	// suspended. The monitor then waits for new heartbeats before it judges any node.
	// SleptAfter plus a heartbeat interval must not exceed the expiry, so that a
	// shorter suspension makes no node seem silent.
	SleptAfter time.Duration
	// SwitchoverWithin bounds a planned change of the primary. After it, the monitor
	// gives the change up, and the sealed primary reopens by itself.
	SwitchoverWithin time.Duration
	// SwitchoverAgain is the pause after an automatic switchover has failed. It doubles
	// each time, up to SwitchoverAgainMax.
	SwitchoverAgain, SwitchoverAgainMax time.Duration
	// OverrideGuard is how long the old primary must have been silent before an
	// override is accepted without -primary-is-stopped.
	OverrideGuard time.Duration
	// YieldAgain is the least time between two hand-overs of the leadership to a
	// monitor that hears the primary.
	YieldAgain time.Duration
	// BalanceAfter is how long all maps must have been unchanged before a copy or a
	// primary is moved for the balance.
	BalanceAfter time.Duration
	// StampEvery is how often the leading monitor stamps the registry.
	StampEvery time.Duration
	// Stamp is the random id of the stamps of this monitor. Each start needs another one.
	Stamp string
}

// DefaultConfig returns the limits for which the documented failover times hold.
func DefaultConfig() Config {
	return Config{
		FastInterval: 5 * time.Millisecond,
		BirthWait:    time.Second,
		DiskStall:    2 * time.Second,
		TakeOver:     2 * time.Second,
		ProposeAgain: 500 * time.Millisecond,
		SleptAfter:   200 * time.Millisecond,

		SwitchoverWithin: 3 * time.Second,
		SwitchoverAgain:  time.Second, SwitchoverAgainMax: time.Minute,
		OverrideGuard: time.Minute,
		YieldAgain:    10 * time.Second,
		BalanceAfter:  10 * time.Second,
		StampEvery:    time.Minute,
	}
}

// EffectKind selects what the caller of the monitor must do.
type EffectKind uint8

// The monitor's effects.
const (
	// EffectProbe requests a report from Node at Address on a new connection. The
	// caller passes the outcome to ProbeDone.
	EffectProbe EffectKind = iota + 1
	// EffectPropose proposes Command to the registry.
	EffectPropose
	// EffectLog writes Text about Node to the log.
	EffectLog
	// EffectFailover reports that a change of the primary is complete: Report.
	EffectFailover
	// EffectAnswered reports that the new primary has answered its first request. It
	// follows EffectFailover and has the same Report, with that time added.
	EffectAnswered
	// EffectSeal requests that the primary Node at Address seals Epoch for replica To.
	// The caller passes the answer to SealAnswered with the same Order.
	EffectSeal
	// EffectOrderDone reports how Order ended. Report is set if it succeeded.
	// Otherwise Text says why it was given up.
	EffectOrderDone
	// EffectAskPeers asks the other monitors when they last heard Node. The caller
	// passes the answers to PeerHears.
	EffectAskPeers
	// EffectYield proposes Command, a note, and transfers the leadership to the
	// monitor Peer.
	EffectYield
)

// Effect is one action for the caller of the monitor.
type Effect struct {
	Kind    EffectKind
	Node    string
	Address string
	Probe   uint64        // the number for ProbeDone
	Within  time.Duration // how long to wait for the answer to a probe
	Command registry.Command
	Level   LogLevel
	Map     protocol.MapID
	Text    string
	Detail  string
	Retry   int // which retry this is, of Retries
	Retries int
	Report  Failover
	Order   uint64
	Epoch   protocol.Epoch
	To      protocol.UUID
	Peer    string // the name of another monitor
}

// LogLevel is the level of a EffectLog.
type LogLevel uint8

// The levels of EffectLog.
const (
	LogInfo LogLevel = iota
	LogWarn
	LogError
)

// cluster is what a monitor knows about the cluster: the registry, and the nodes.
type cluster struct {
	cfg           Config
	reg           registry.Registry
	load          map[protocol.UUID]registry.NodeLoad
	registryStuck string // see RegistryStuck
	leader        bool   // this monitor leads the registry
	nodes         map[string]*watchedNode
	// registered and directories have the nodes of the registry: by name, and by data
	// directory. Only adopt changes them. Each judgement of each map looks nodes up.
	registered    []*watchedNode
	directories   map[protocol.UUID]*watchedNode
	refused       refusedNodes
	began         time.Time // when this monitor started
	firstHeard    time.Time // when it first heard a node
	learningSince time.Time // no node is judged until one expiry after it
	whyLearning   string    // a sentence
	changedAt     time.Time // when a map's configuration last changed, or a node came
	handedOverAt  time.Time // when the leadership was last handed over
}

// byUUID returns the registered node with a data directory, or nil.
func (c *cluster) byUUID(u protocol.UUID) *watchedNode { return c.directories[u] }

// Learning reports whether the monitor judges no node yet, because it has just started,
// was suspended, or heard no node at all.
func (c *cluster) Learning(now time.Time) bool {
	return now.Sub(c.learningSince) < time.Duration(c.reg.Settings.HeartbeatExpiry)
}

// WhyLearning returns why the monitor judges no node yet; "" if it does.
func (c *cluster) WhyLearning(now time.Time) string {
	if c.Learning(now) {
		return c.whyLearning
	}
	return ""
}

// GetsHeartbeats reports whether the named node has sent this monitor a heartbeat within three expiries,
// on a connection that is still open. Answers to probes do not count. One expiry would be too short: an
// overloaded node would get messages with all maps, and these would make its heartbeats later still.
func (c *cluster) GetsHeartbeats(name string, now time.Time) bool {
	w := c.nodes[name]
	return w != nil && w.closedAt == 0 && now.Sub(w.lastHeartbeat) <= 3*w.expiry()
}

// heardNodes returns, by name, the registered nodes that have been heard and are not
// down, stopping, in maintenance, removed or followers.
func (c *cluster) heardNodes() []*watchedNode {
	var out []*watchedNode
	for _, w := range c.registered {
		if !w.heard.IsZero() && !w.down && !w.entry.Maintenance && !w.entry.Removed && !w.report.Stopping && !w.isFollower() {
			out = append(out, w)
		}
	}
	return out
}

// byLoad orders nodes for a new copy: the one with the fewest copies first.
func (c *cluster) byLoad(a, b *watchedNode) int {
	return cmp.Compare(c.load[a.entry.UUID].Copies, c.load[b.entry.UUID].Copies)
}

// totalSilence returns for how long no node at all has been heard, if that is at least an expiry,
// and else 0. Then the fault is probably this monitor's network. When nodes are heard again,
// the monitor must wait for all of them. Otherwise the first one could be promoted although
// the primary is up. Followers do not count: they are on another network.
func (c *cluster) totalSilence(now time.Time) time.Duration {
	last, nodes := c.began, 0
	for _, w := range c.registered {
		if !w.isFollower() {
			last, nodes = later(last, w.heard), nodes+1
		}
	}
	silence := now.Sub(last)
	if nodes < 2 || c.Learning(now) || silence < time.Duration(c.reg.Settings.HeartbeatExpiry) {
		return 0
	}
	return silence
}

// NextTick returns when [Monitor.Tick] must be called next if no event comes before. A
// time in the past means at once. It is always early enough that an idle monitor does
// not take itself for suspended.
func (m *Monitor) NextTick() time.Time {
	if m.tickDue {
		return m.lastTick
	}
	// A heartbeat postpones this time. So on an idle cluster the monitor wakes only for
	// heartbeats.
	d := deadline{after: m.lastTick, at: m.lastRun.Add(m.cfg.SleptAfter * 3 / 5)}
	if m.reg.Cluster == "" {
		return d.at
	}
	m.upkeep.addTo(&d)
	d.from(m.learningSince, time.Duration(m.reg.Settings.HeartbeatExpiry))
	d.from(m.firstHeard, m.cfg.BirthWait)
	d.from(m.handedOverAt, yieldWithin)
	d.from(m.handedOverAt, m.cfg.YieldAgain)
	for _, w := range m.registered {
		w.addTo(&d)
	}
	for id, g := range m.allMaps {
		g.addTo(&d, m.cfg)
		d.from(m.reg.Maps[id].Relieved, relieveAgain)
	}
	if len(m.reg.Maps) > 1 {
		d.from(m.changedAt, m.cfg.BalanceAfter)
	}
	for _, s := range m.refused {
		d.from(s.heard, refusedFreshFor+1)
	}
	return d.at
}

// addTo adds the times at which a decision about the node may change.
func (w *watchedNode) addTo(d *deadline) {
	expiry := w.expiry()
	heard := later(w.heard, w.m.learningSince)
	d.from(w.heard, expiry+1) // the expiry must be exceeded
	d.from(heard, expiry+1)
	d.from(w.fullSince, w.m.fullAfter())
	d.from(w.ailedAt, w.m.recoveredAfter())
	d.from(w.stalledAt, relieveAgain)
	if w.down {
		d.from(later(w.missing, w.m.began), time.Duration(w.m.reg.Settings.ReplaceAfter))
		d.from(w.forgetAt, w.m.cfg.ProposeAgain)
	}
	switch s := w.suspicion; {
	case s == nil:
		d.until(w.askNext())
		d.until(w.cutOffFrom())
	case s.sent < w.m.reg.Settings.Retries:
		d.until(s.next)
	}
}

// addTo adds the times at which a decision about the map may change.
func (g *watchedMap) addTo(d *deadline, cfg Config) {
	d.from(g.proposed, cfg.ProposeAgain)
	d.from(g.since.notServing, cfg.TakeOver)
	d.from(g.since.behind, cfg.ProposeAgain)
	d.until(g.retry.until)
	if g.unrecorded != nil {
		d.from(g.unrecorded.Serving, answerWait)
	}
	if g.plan != nil {
		d.until(g.plan.until)
	}
}

// deadline collects times, and keeps the earliest one after the last tick.
type deadline struct{ after, at time.Time }

func (d *deadline) until(t time.Time) {
	if t.After(d.after) && t.Before(d.at) {
		d.at = t
	}
}

func (d *deadline) from(t time.Time, wait time.Duration) {
	if !t.IsZero() && wait > 0 {
		d.until(t.Add(wait))
	}
}

// Awake notes that the process is running. It must be called before any other event is
// handled. If the process was suspended, missing heartbeats say nothing about the
// nodes.
func (m *Monitor) Awake(now time.Time) {
	if slept := now.Sub(m.lastRun); slept > m.cfg.SleptAfter {
		m.log(LogWarn, "", "monitor was suspended, waiting for heartbeats before judging any node", slept.String())
		m.learn("was suspended for "+slept.Round(time.Millisecond).String(), slept, now)
		for _, w := range m.nodes {
			if s := w.suspicion; s != nil && s.closed {
				// A pause of this monitor does not explain a closed port. Only the probes begin anew.
				w.suspicion = &suspicion{since: s.since, interval: s.interval, next: now, closed: true}
			} else {
				w.suspicion = nil
			}
		}
		m.tickDue = true
	}
	m.lastRun = now
}

// TickDue reports whether an event since the last tick may change a decision. The next
// tick is then due at once. A heartbeat without news is no such event.
func (m *Monitor) TickDue() bool { return m.tickDue }
