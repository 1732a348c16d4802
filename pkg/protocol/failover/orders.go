package failover

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// Order is an operator's request for another primary.
type Order struct {
	Map    protocol.MapID
	To     string // the name of the next primary; empty means the best candidate
	Reason string
	By     string
}

// Switchover orders a planned change of the primary, for which the present primary must
// be up. It returns the number of the order. EffectOrderDone reports the outcome under
// that number.
func (m *Monitor) Switchover(o Order, now time.Time) (uint64, error) {
	s := &orderCheck{m.facts(o.Map, now), o}
	if err := s.whyNot(); err != nil {
		return 0, err
	}
	if !s.isSettled() {
		return 0, problem.Errorf(problem.StaleVersion, "%s does not serve at the moment, and a switchover needs the old primary: use -failover, which does not", s.reg.NameOf(s.rec.Primary.UUID))
	}
	to, err := s.orderedNode()
	if err == nil && o.To != "" {
		if why := to.whyLastChoice(s.rec); why != "" {
			err = problem.Errorf(problem.StaleVersion, "%s", why)
		}
	} else if err == nil {
		var why string
		if to, why = s.switchoverTarget(); to == nil {
			err = problem.Errorf(problem.WouldLoseData, "%s", why)
		}
	}
	if err != nil {
		return 0, err
	}
	return s.begin(m, plan{kind: registry.KindSwitchover}, to), nil
}

// FailOver orders a change of the primary without its help: a replica in sync is
// promoted at once, also while failover is paused. No acknowledged write is lost.
func (m *Monitor) FailOver(o Order, now time.Time) (uint64, error) {
	s := &orderCheck{m.facts(o.Map, now), o}
	if err := s.whyNot(); err != nil {
		return 0, err
	}
	to, err := s.orderedNode()
	switch {
	case err != nil:
		return 0, err
	case to == nil && s.candidate == nil:
		return 0, problem.Errorf(problem.WouldLoseData, "%s", s.whyNone)
	case to == nil:
		to = s.candidate
	}
	if why := to.whyDiskFull(); why != "" && s.cause == "" {
		return 0, problem.Errorf(problem.StaleVersion, "%s", why)
	}
	p := registry.Promote{Primary: to.boot()}
	p.Down, p.Unfit = s.unable()
	if s.rec.IsLeaving(to.entry.UUID) && p.HasOther(s.rec) {
		return 0, problem.Errorf(problem.StaleVersion, "%s, and another replica holds every acknowledged write as well", to.whyLastChoice(s.rec))
	}
	return s.begin(m, plan{kind: registry.KindFailover}, to), nil
}

// Override orders the promotion of a replica outside the in-sync set. It returns a
// sentence about the expected loss. It is refused while a replica in sync can take
// over. It is also refused while the old primary may still be running, unless the
// operator has stopped it (stopped).
func (m *Monitor) Override(o Order, stopped bool, now time.Time) (order uint64, loss string, err error) {
	s := &orderCheck{m.facts(o.Map, now), o}
	if err = s.whyNot(); err != nil {
		return 0, "", err
	}
	to := s.registeredNode()
	switch {
	case strings.TrimSpace(o.Reason) == "":
		return 0, "", problem.Errorf(problem.BadRequest, "an override needs a reason, for the history")
	case o.To == "":
		return 0, "", problem.Errorf(problem.BadRequest, "an override names a node")
	case to == nil:
		return 0, "", problem.Errorf(problem.NotFound, "no node is named %q", o.To)
	case s.whyNotUsable(to.entry.UUID, to) != "":
		return 0, "", problem.Errorf(problem.StaleVersion, "%s", s.whyNotUsable(to.entry.UUID, to))
	case s.rec.IsInSync(to.entry.UUID) && to.whyWrongCopy(s.rec) == "":
		return 0, "", problem.Errorf(problem.StaleVersion, "%s is in the in-sync set and holds every acknowledged write: a failover to it loses nothing", to.name)
	case to.whyLastChoice(s.rec) != "":
		return 0, "", problem.Errorf(problem.StaleVersion, "%s", to.whyLastChoice(s.rec))
	}
	if err = s.mayOverride(stopped); err != nil {
		return 0, "", err
	}
	p := plan{kind: registry.KindOverride, loss: s.lossTo(to)}
	p.lastHeard, _ = s.primaryHeard()
	return s.begin(m, p, to), p.loss, nil
}

// orderCheck is an order while it is checked.
type orderCheck struct {
	*facts
	Order
}

// begin begins the plan of an order, and applies the rules to it at once.
func (s *orderCheck) begin(m *Monitor, p plan, to *watchedNode) uint64 {
	p.cause, p.reason, p.by = causeOperator, s.Reason, s.By
	n := (&decision{facts: s.facts, m: m}).begin(p, to)
	m.judge(s.now)
	return n
}

// whyNot returns why the order cannot be accepted, or nil.
func (s *orderCheck) whyNot() error {
	if err := protocol.CheckReason(s.Reason); err != nil {
		return err
	}
	switch {
	case !s.leader || s.reg.Cluster == "":
		return problem.Errorf(problem.NoLeader, "this monitor does not lead: ask the leader")
	case s.rec.Epoch == 0:
		return problem.Errorf(problem.StaleVersion, "map %s has no primary yet", s.reg.MapName(s.id))
	case s.Learning(s.now):
		return problem.Errorf(problem.NoLeader, "%s", s.whyLearning)
	case s.whyBehind() != "":
		return problem.Errorf(problem.RegistryBehind, "%s", s.whyBehind())
	case s.g.plan != nil:
		return problem.Errorf(problem.StaleVersion, "another change is under way: %s", s.planned())
	case s.outcomeAwaited():
		return problem.Errorf(problem.StaleVersion, "another change of map %s is being decided: try again in a moment", s.reg.MapName(s.id))
	}
	return nil
}

func (s *orderCheck) registeredNode() *watchedNode {
	if w := s.nodes[s.To]; w != nil && w.entry.Name != "" {
		return w
	}
	return nil
}

// orderedNode returns the node that an order names, if it is in sync and healthy. It
// returns nil if the order names none.
func (s *orderCheck) orderedNode() (*watchedNode, error) {
	name := s.To
	if name == "" {
		return nil, nil
	}
	w := s.registeredNode()
	switch {
	case w == nil:
		return nil, problem.Errorf(problem.NotFound, "no node is named %q", name)
	case w.boot() == s.rec.Primary:
		return nil, problem.Errorf(problem.StaleVersion, "%s is the primary already", name)
	case !s.rec.IsInSync(w.entry.UUID):
		return nil, problem.Errorf(problem.WouldLoseData, "%s is not in the in-sync set: acknowledged writes may be missing from it", name)
	case s.whyNotPromotable(w.entry.UUID, w) != "":
		return nil, problem.Errorf(problem.StaleVersion, "%s", s.whyNotPromotable(w.entry.UUID, w))
	}
	return w, nil
}

// mayOverride refuses an override while the old primary may be running, or while a
// replica in sync can take over. nil allows it.
func (s *orderCheck) mayOverride(stopped bool) error {
	switch {
	case s.cause == "":
		return problem.Errorf(problem.WouldLoseData, "%s is the primary and not down: a switchover loses nothing", s.reg.NameOf(s.rec.Primary.UUID))
	case s.candidate != nil:
		return problem.Errorf(problem.WouldLoseData, "%s holds every acknowledged write and can take over: a failover to it loses nothing", s.candidate.name)
	}
	if why := s.whyOldMayAnswer(stopped); why != "" {
		return problem.Errorf(problem.WouldLoseData, "%s", why)
	}
	return nil
}

// whyOldMayAnswer returns why a primary that cannot serve may still answer clients, and
// what to do; "" if it does not, or if the operator has stopped it.
func (s *facts) whyOldMayAnswer(stopped bool) string {
	name := s.reg.NameOf(s.rec.Primary.UUID)
	heard, known := s.primaryHeard()
	ago := s.now.Sub(heard)
	switch {
	case stopped || s.cause == causeRestarted || known && ago >= s.cfg.OverrideGuard:
		return ""
	case !known:
		return name + " has not been heard since this monitor started, and may still answer clients: make sure that it is stopped, and add -primary-is-stopped"
	}
	return fmt.Sprintf("%s was heard %s ago, and may still answer clients: make sure that it is stopped, and add -primary-is-stopped", name, ago.Round(time.Millisecond))
}

// primaryHeard returns when this monitor last heard the primary's boot, if ever.
func (s *facts) primaryHeard() (time.Time, bool) {
	if !s.sameBoot || s.primary.heard.IsZero() {
		return time.Time{}, false
	}
	return s.primary.heard, true
}

// lossTo describes what an override to a replica would lose, by the positions last
// reported.
func (s *orderCheck) lossTo(to *watchedNode) string {
	have := to.report.Map(s.id).Position
	most, unknown := protocol.Seq(0), []string(nil)
	positions := []string{fmt.Sprintf("%s ends at %s", to.name, have)}
	for _, u := range s.rec.InSync {
		w := s.byUUID(u)
		if w == nil || w.heard.IsZero() {
			unknown = append(unknown, s.reg.NameOf(u))
			continue
		}
		at := w.report.Map(s.id).Position
		positions = append(positions, fmt.Sprintf("%s was last heard at %s", w.name, at))
		if at.Seq > have.Seq {
			most = max(most, at.Seq-have.Seq)
		}
	}
	for _, u := range s.rec.Followers {
		if w := s.byUUID(u); w != nil && !s.rec.IsInSync(u) && w.report.Map(s.id).Position.Compare(have) > 0 {
			positions = append(positions, fmt.Sprintf("the follower %s has more, up to %s, and will give it up", w.name, w.report.Map(s.id).Position))
		}
	}
	text := strings.Join(positions, ", ")
	if len(unknown) > 0 {
		text += "; nothing is known of " + strings.Join(unknown, ", ")
	}
	text += fmt.Sprintf(": at least %d records are lost", most)
	if lag := s.g.trail.lag(have.Seq, s.now); lag.Bytes > 0 {
		text += fmt.Sprintf(" (about %s, written since %s)", protocol.Size(lag.Bytes), s.now.Add(-lag.Age).UTC().Format(time.RFC3339))
	}
	return text + ", and whatever was acknowledged later"
}

// Moved checks an operator's statement that the data directory of a replica in sync was
// moved to the node's present address, and that no other machine has it. It returns the
// command that records the move.
func (m *Monitor) Moved(node, by string, now time.Time) (*registry.Move, error) {
	if err := m.whyNoOrder(now); err != nil {
		return nil, err
	}
	w := m.nodes[node]
	switch {
	case w == nil || w.entry.Name == "":
		return nil, problem.Errorf(problem.NotFound, "no node is named %q", node)
	case !w.isOldAddressSilent() && (w.down || w.heard.IsZero()):
		return nil, problem.Errorf(problem.StaleVersion, "%s is not heard: start it where its data directory is now", node)
	}
	serving, needed := "", false
	for _, id := range sortedKeys(m.reg.Maps) {
		switch s := m.facts(id, now); {
		case !s.rec.IsInSync(w.entry.UUID):
		case s.cause != "":
			needed = true
		default:
			serving = m.reg.NameOf(s.rec.Primary.UUID)
		}
	}
	if serving != "" && !needed {
		return nil, problem.Errorf(problem.StaleVersion, "%s is the primary and serves: it takes %s in by itself", serving, node)
	}
	if w.isOldAddressSilent() {
		c := w.claim.report
		return &registry.Move{Node: node, UUID: c.UUID, Boot: c.Boot, By: by, Register: w.registration(c)}, nil
	}
	return &registry.Move{Node: node, UUID: w.entry.UUID, Boot: w.entry.Boot, By: by}, nil
}

// CreateMap checks an operator's order for a new map. It returns the command that creates
// it on the nodes that are well, or a refusal. id is a random number.
func (m *Monitor) CreateMap(name, by string, id protocol.MapID, now time.Time) (*registry.CreateMap, error) {
	if err := m.whyNoOrder(now); err != nil {
		return nil, err
	}
	if err := protocol.CheckName("map", name); err != nil {
		return nil, err
	}
	if _, there := m.refused.withData(now); name == protocol.DefaultMapName && m.reg.Held != nil && !there {
		return &registry.CreateMap{Map: protocol.DefaultMap, Name: name, By: by}, nil
	}
	if _, err := m.reg.MapNamed(name); err == nil {
		return nil, problem.Errorf(problem.StaleVersion, "there is a map %s already", name)
	}
	for id, l := range m.upkeep.lost {
		if l.name == name {
			return nil, problem.Errorf(problem.RegistryBehind, "%s", l.detail(id))
		}
	}
	c := &registry.CreateMap{Map: id, Name: name, By: by}
	for _, w := range m.facts(id, now).spares() {
		c.Nodes = append(c.Nodes, w.boot())
	}
	if len(c.Nodes) == 0 {
		return nil, problem.Errorf(problem.TooFewCopies, "no node can hold map %s now: start one, and try again", name)
	}
	return c, nil
}

// DropMap checks an operator's order to delete a map. It is refused while the map has no
// primary and the old one may still answer clients, unless the operator has stopped it
// (stopped): that one would go on acknowledging writes.
func (m *Monitor) DropMap(name, by string, stopped bool, now time.Time) (*registry.DropMap, error) {
	if err := m.whyNoOrder(now); err != nil {
		return nil, err
	}
	r, err := m.reg.MapNamed(name)
	if err != nil {
		return nil, err
	}
	s := m.facts(r.Map, now)
	switch why := s.whyOldMayAnswer(stopped); {
	case r.Epoch == 0 || s.cause == "":
	case s.candidate != nil && !m.reg.Settings.Paused:
		return nil, problem.Errorf(problem.NoPrimary, "%s is about to take over map %s: ask again in a moment", s.candidate.name, name)
	case why != "":
		return nil, problem.Errorf(problem.WouldLoseData, "%s", why)
	}
	return &registry.DropMap{Map: r.Map, Name: name, By: by}, nil
}

// whyNoOrder returns why this monitor can take no order now, or nil.
func (c *cluster) whyNoOrder(now time.Time) error {
	switch {
	case !c.leader || c.reg.Cluster == "":
		return problem.Errorf(problem.NoLeader, "this monitor does not lead: ask the leader")
	case c.Learning(now):
		return problem.Errorf(problem.NoLeader, "%s", c.whyLearning)
	}
	return nil
}

// CheckCurrent refuses a backup or a restore while the registry may lack maps or users.
func (m *Monitor) CheckCurrent(now time.Time) error {
	if err := m.whyNoOrder(now); err != nil {
		return err
	}
	s := m.facts(protocol.DefaultMap, now)
	switch why := s.whyBehind(); {
	case why != "":
		return problem.Errorf(problem.RegistryBehind, "%s", why)
	case s.rec.Epoch == 0:
		return problem.Errorf(problem.NoPrimary, "the cluster has no primary yet: see client -status")
	}
	return nil
}

// RaiseEpoch returns the command that prepares a map for a restore. It is like a promotion of the
// present primary, so that must serve, and no node may know more than the registry.
func (m *Monitor) RaiseEpoch(name, by string, least protocol.Epoch, now time.Time) (*registry.RaiseEpoch, error) {
	if err := m.whyNoOrder(now); err != nil {
		return nil, err
	}
	r, err := m.reg.MapNamed(name)
	if err != nil {
		return nil, err
	}
	if s := m.facts(r.Map, now); !s.isSettled() || s.g.plan != nil || s.outcomeAwaited() {
		return nil, problem.Errorf(problem.NoPrimary, "map %s has no primary now, or is changing it: see client -status", name)
	}
	return &registry.RaiseEpoch{Map: r.Map, Version: r.Version, Epoch: least, By: by}, nil
}

// MayRemove refuses to remove a node if no other healthy replica in sync is heard. The
// registry cannot check that: it does not know which nodes are up. nil means that the
// monitor has no objection.
func (m *Monitor) MayRemove(name string, now time.Time) error {
	n, ok := m.reg.Nodes[name]
	if !ok {
		return nil // Registry.remove refuses an unknown name
	}
	for _, id := range sortedKeys(m.reg.Maps) {
		s := m.facts(id, now)
		if !s.rec.IsInSync(n.UUID) || slices.ContainsFunc(s.rec.InSync, func(u protocol.UUID) bool {
			w := m.byUUID(u)
			return u != n.UUID && w != nil && w.whyUnhealthyOrFull(id, now) == ""
		}) {
			continue
		}
		return problem.Errorf(problem.WouldLoseData, "%s is the only replica of map %s in sync that is well: start another one first", name, m.reg.MapName(id))
	}
	return nil
}

// Needed returns why a node in maintenance cannot be switched off yet, and what to do
// about it; "" if it can. passing means that the reason will go away by itself in a
// moment.
func (m *Monitor) Needed(node string, now time.Time) (why string, passing bool) {
	w := m.nodes[node]
	if w == nil || !w.entry.Maintenance {
		return "", false
	}
	for _, id := range sortedKeys(m.reg.Maps) {
		s := m.facts(id, now)
		if !s.rec.IsInSync(w.entry.UUID) {
			if least := m.reg.Settings.MinCopies; s.rec.IsMember(w.entry.UUID) && len(s.rec.InSync) < least {
				return fmt.Sprintf("all writes are refused without it, since min_copies is %d", least), false
			}
			continue
		}
		_, noHeir := s.switchoverTarget()
		switch {
		case len(s.rec.InSync) == 1:
			return node + " holds the only copy of every acknowledged write: bring another node in sync first, which -status shows", false
		case w != s.primary && s.cause != "":
			return m.reg.NameOf(s.rec.Primary.UUID) + " cannot serve, and " + node + " may have to take over: bring " + m.reg.NameOf(s.rec.Primary.UUID) + " back first", false
		case w == s.primary && noHeir != "":
			return node + " is the primary, and no other node can take over: " + noHeir, false
		}
		why, passing = node+" is still in sync: -status shows when it is not", true
	}
	return why, passing
}
