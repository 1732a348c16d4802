package failover

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
)

// An adoption rebuilds the registry from the nodes, after the monitors have lost it or
// have only an old copy of it.
//
// Each map is judged by itself. Without -force, no acknowledged write may be lost. So the
// next primary of a map must have every acknowledged write of it. The argument:
//   - Every acknowledged write was on the whole in-sync set at that time. So each
//     member of the lost registry's last set has all of them.
//   - Only a replica in sync can begin an epoch. So if any member of that set was
//     heard, the longest journal (by epoch, then seq) has everything that the member
//     has.
//   - A member was certainly heard if all nodes were heard that the heard nodes know.
//     Only a primary adds replicas to the set, and it knows them.
//   - Nodes are known by name. If a data directory was heard earlier and is gone, it
//     counts as missing, even if another directory uses its name now.
//   - A node that has restarted does not know the others. That matters only if it may
//     have been in sync: not if its journal is empty. But the next primary must know the
//     others in any case.
//   - No other node may go on acknowledging writes. So if a primary serves, it must be
//     the next one as well.
//
// With -force, writes may be lost. The history says so, and the epoch counts as an
// override. Epochs and versions skip adoptLeap numbers, because the lost registry may
// have given out numbers that no node has reported yet. Otherwise an epoch could be
// used twice.

// adoptLeap is how many epochs and versions an adoption skips.
const adoptLeap = 1000

// AdoptOrder is an operator's request for an adoption.
type AdoptOrder struct {
	Node   string // the next primary; empty: for each map the replica that has everything
	Reason string
	By     string
	Force  bool // accept that acknowledged writes may be lost
}

// Witness is a node that this monitor has heard, registered or refused.
type Witness struct {
	protocol.NodeReport
	Ago   time.Duration // since its last report
	There bool          // it is running: its last report is recent
	Why   string        // why it is refused; empty: it is not
}

// Witnesses returns every node that this monitor has heard, by name.
func (c *cluster) Witnesses(now time.Time) []Witness {
	var out []Witness
	add := func(n protocol.NodeReport, heard time.Time, gone bool, why string) {
		ago := now.Sub(heard)
		out = append(out, Witness{n, ago, !gone && ago <= refusedFreshFor, why})
	}
	for _, name := range sortedKeys(c.nodes) {
		w := c.nodes[name]
		if w.entry.Name != "" && !w.heard.IsZero() {
			add(w.report, w.heard, w.down, "")
		}
		if other := w.claim; other != nil && (placeOf(other.report) != placeOf(w.report) || other.report.Program.Level < c.reg.Level) {
			if _, refused := c.refused[placeOf(other.report)]; !refused {
				add(other.report, other.heard, false, other.why)
			}
		}
	}
	for _, u := range sortedKeys(c.refused) {
		add(c.refused[u].report, c.refused[u].heard, false, c.refused[u].why)
	}
	slices.SortStableFunc(out, func(a, b Witness) int { return strings.Compare(a.Name, b.Name) })
	return out
}

// adoption is an order for an adoption while it is checked.
type adoption struct {
	m       *Monitor
	cluster string                     // of the nodes
	all     []Witness                  // all nodes of that cluster
	dropped []protocol.MapID           // maps that must not come back
	chosen  map[protocol.MapID]Witness // the next primary of each map
	doubt   []string                   // reasons why acknowledged writes may be lost
}

// Adoption checks an order for an adoption. It returns the command that rebuilds the
// registry, or a refusal.
func (m *Monitor) Adoption(o AdoptOrder, now time.Time) (*registry.Adopt, error) {
	if err := m.whyNoOrder(now); err != nil {
		return nil, err
	}
	if strings.TrimSpace(o.Reason) == "" {
		return nil, problem.Errorf(problem.BadRequest, "an adoption needs a reason, for the history")
	}
	if err := protocol.CheckReason(o.Reason); err != nil {
		return nil, err
	}
	a := &adoption{m: m, chosen: map[protocol.MapID]Witness{}}
	err := a.find(o.Node, m.Witnesses(now))
	if err == nil {
		err = a.needed()
	}
	if err == nil {
		err = a.fit()
	}
	if err != nil {
		return nil, err
	}
	a.weigh()
	if len(a.doubt) > 0 && !o.Force {
		return nil, problem.Errorf(problem.WouldLoseData, "acknowledged writes could be lost with %s: %s. Heard: %s. Start the missing nodes and use -adopt-all, which gives each map the node with the longest journal; or add -force, and lose the writes that only another node has", a.names(), strings.Join(a.doubt, "; "), a.heard())
	}
	return a.command(o), nil
}

// find looks for the named node among the running ones, and chooses the primary of each
// map.
func (a *adoption) find(name string, heard []Witness) error {
	there := slices.DeleteFunc(slices.Clone(heard), func(w Witness) bool { return !w.There || name != "" && w.Name != name })
	joined := slices.DeleteFunc(slices.Clone(there), func(w Witness) bool { return w.Cluster == "" })
	switch {
	case len(there) == 0:
		names := []string{"none"}
		for _, w := range heard {
			names = append(names, w.Name)
		}
		return problem.Errorf(problem.NotFound, "no node%s is heard at the moment; heard were: %s", named(name), strings.Join(slices.Compact(names[min(1, len(heard)):]), ", "))
	case name != "" && len(there) > 1:
		return problem.Errorf(problem.DuplicateNode, "two processes named %s are heard, at %s and %s: stop one", name, there[0].Address, there[1].Address)
	case len(joined) == 0:
		return problem.Errorf(problem.BadRequest, "%s belongs to no cluster yet: there is nothing to adopt from it", there[0].Name)
	}
	a.cluster = joined[0].Cluster
	for _, w := range joined {
		if w.Cluster != a.cluster {
			return problem.Errorf(problem.BadRequest, "%s belongs to cluster %s, and %s to cluster %s: name a node of the one to adopt", joined[0].Name, a.cluster, w.Name, w.Cluster)
		}
	}
	a.all = slices.DeleteFunc(slices.Clone(heard), func(w Witness) bool {
		return w.Cluster != a.cluster || slices.Contains(a.m.reg.Removed, w.UUID)
	})
	if name != "" && !slices.ContainsFunc(a.all, func(w Witness) bool { return w.UUID == there[0].UUID }) {
		return problem.Errorf(problem.Forbidden, "the data directory of %s was removed from the cluster", name)
	}
	a.choose(name)
	return nil
}

func named(name string) string {
	if name == "" {
		return ""
	}
	return " named " + strconv.Quote(name)
}

// choose sets the next primary of every map that was not dropped: the named node, if it has
// a copy, and else the one with the longest journal.
func (a *adoption) choose(name string) {
	ids := map[protocol.MapID]bool{protocol.DefaultMap: true}
	if a.cluster == a.m.reg.Cluster {
		a.dropped = slices.Clone(a.m.reg.Dropped)
		for id := range a.m.reg.Maps {
			ids[id] = true
		}
	}
	for _, w := range a.all {
		for _, g := range w.Maps {
			ids[g.Map] = true
		}
		for _, id := range w.Dropped {
			if !slices.Contains(a.dropped, id) {
				a.dropped = append(a.dropped, id)
			}
		}
	}
	for id := range ids {
		if slices.Contains(a.dropped, id) {
			continue
		}
		for _, w := range a.all {
			if old, ok := a.chosen[id]; w.There && (!ok || w.better(old, id, name)) {
				a.chosen[id] = w
			}
		}
	}
}

// better reports whether w is a better primary of a map than v.
func (w Witness) better(v Witness, id protocol.MapID, name string) bool {
	rank := func(w Witness) int {
		has := w.Holds(id)
		switch {
		case has && w.Name == name:
			return 4
		case w.Map(id).IsCorrupt() || w.Stopping:
			return 0
		case w.Map(id).Serving:
			return 3
		case has:
			return 2
		}
		return 1
	}
	return cmp.Or(cmp.Compare(rank(w), rank(v)), w.Map(id).Position.Compare(v.Map(id).Position), count(v.Follower)-count(w.Follower), strings.Compare(v.Name, w.Name)) > 0
}

// isChosen reports whether a data directory is the next primary of any map.
func (a *adoption) isChosen(u protocol.UUID) bool {
	for _, w := range a.chosen {
		if w.UUID == u {
			return true
		}
	}
	return false
}

// names lists the next primaries.
func (a *adoption) names() string {
	var out []string
	for _, w := range a.chosen {
		out = append(out, w.Name)
	}
	slices.Sort(out)
	return strings.Join(slices.Compact(out), ", ")
}

// needed refuses the adoption if the registry is in use and not outdated.
func (a *adoption) needed() error {
	reg := a.m.reg
	if a.cluster != reg.Cluster {
		for _, id := range sortedKeys(reg.Maps) {
			if r := reg.Maps[id]; r.Epoch > 0 {
				return problem.Errorf(problem.StaleVersion, "this registry is in use, with %s as the primary of map %s, and %s is of another cluster: to rebuild that one, start a monitor with an empty data directory", reg.NameOf(r.Primary.UUID), reg.MapName(id), a.all[0].Name)
			}
		}
		return nil
	}
	for _, w := range a.all {
		if !reg.Stamps.Knows(w.Stamp) {
			return nil
		}
		for _, g := range w.Maps {
			if r := reg.Maps[g.Map]; g.Epoch > r.Epoch || g.Version > r.Version {
				return nil
			}
		}
	}
	return problem.Errorf(problem.StaleVersion, "the registry is well: no node knows anything newer. A change of the primary is -switchover or -failover")
}

// fit refuses the adoption if a chosen node cannot be a primary, or if two processes
// conflict.
func (a *adoption) fit() error {
	there := map[string]Witness{}
	for _, w := range a.all {
		if !w.There {
			continue
		}
		if other, twice := there[w.Name]; twice {
			return problem.Errorf(problem.DuplicateNode, "two processes named %s are heard, at %s and %s: stop one", w.Name, other.Address, w.Address)
		}
		there[w.Name] = w
		for _, other := range a.all {
			if other.There && other.UUID == w.UUID && other.Name != w.Name {
				return problem.Errorf(problem.DuplicateNode, "%s and %s have copies of the same data directory: stop the one that has the copy", w.Name, other.Name)
			}
		}
	}
	for _, id := range sortedKeys(a.chosen) {
		switch n := a.chosen[id]; {
		case n.Map(id).IsCorrupt():
			return problem.Errorf(problem.StaleVersion, "%s has a damaged journal: name another", n.Name)
		case n.Stopping:
			return problem.Errorf(problem.StaleVersion, "%s is stopping: start it again", n.Name)
		}
	}
	return nil
}

// weigh collects the reasons why the chosen nodes may lack acknowledged writes.
func (a *adoption) weigh() {
	there := map[string]bool{}
	for _, w := range a.all {
		there[w.Name] = there[w.Name] || w.There
	}
	for _, w := range a.all {
		if !w.There && !w.IsEmpty() {
			delete(there, w.Name) // another directory under this name does not have its records
		}
	}
	missing, living := map[string]string{}, map[protocol.UUID]bool{}
	for _, w := range a.all {
		living[w.UUID] = living[w.UUID] || w.There
	}
	for _, w := range a.all {
		if !w.There {
			missing[w.Name] = fmt.Sprintf("%s was last heard %s ago", w.Name, w.Ago.Round(time.Second))
			continue
		}
		if text := a.ahead(w); text != "" {
			a.doubt = append(a.doubt, text)
		}
		if !w.IsUnusable() && w.Version() == 0 && (a.isChosen(w.UUID) || !w.IsEmpty()) {
			a.doubt = append(a.doubt, w.Name+" has restarted and does not know the other nodes of the cluster")
		}
		if a.knowsOnlyOldCopy(w) {
			a.doubt = append(a.doubt, w.Name+" may know the other nodes only from this old copy of the registry")
		}
		for name, u := range w.Knows {
			if living[u] {
				continue
			}
			delete(there, name) // the running node of this name has another directory
			missing[name] = cmp.Or(missing[name], fmt.Sprintf("%s, which %s knows, has not been heard", name, w.Name))
		}
	}
	if a.cluster == a.m.reg.Cluster {
		for name := range a.m.reg.Nodes {
			missing[name] = cmp.Or(missing[name], fmt.Sprintf("%s, which is registered, has not been heard", name))
		}
	}
	maps.DeleteFunc(missing, func(name string, _ string) bool { return there[name] })
	for _, name := range sortedKeys(missing) {
		a.doubt = append(a.doubt, missing[name])
	}
}

// knowsOnlyOldCopy reports whether the next primary of a map may have learned about the
// other nodes from this registry, which is an old copy. Nodes may have joined since. A
// primary that serves, or has a newer configuration, has followed the newer registry.
func (a *adoption) knowsOnlyOldCopy(w Witness) bool {
	reg := a.m.reg
	if a.cluster != reg.Cluster || reg.Stamps.Knows(w.Stamp) {
		return false
	}
	for id, next := range a.chosen {
		if g := w.Map(id); next.UUID == w.UUID && g.Version > 0 && g.Version <= reg.Maps[id].Version && !g.Serving {
			return true
		}
	}
	return false
}

// ahead returns what a node may have that the next primary of a map lacks, or "".
func (a *adoption) ahead(w Witness) string {
	for _, g := range w.Maps {
		next, ok := a.chosen[g.Map]
		if !ok || next.UUID == w.UUID {
			continue
		}
		have := next.Map(g.Map)
		switch {
		case g.IsCorrupt():
			return w.Name + " has a damaged journal, and what it held is not known"
		case g.Serving:
			return w.Name + " is the primary and serves"
		case g.Position.Epoch <= have.Position.Epoch && g.Epoch > have.Epoch:
			return fmt.Sprintf("%s knows epoch %d, and %s epoch %d", w.Name, g.Epoch, next.Name, have.Epoch)
		case have.Serving && g.Position.Epoch == have.Position.Epoch:
		case g.Position.Compare(have.Position) > 0:
			return fmt.Sprintf("%s ends at %s, and %s at %s", w.Name, g.Position, next.Name, have.Position)
		}
	}
	return ""
}

// maxHeard bounds the maps that are listed for each node.
const maxHeard = 10

// heard lists what every node says, for the operator and the history.
func (a *adoption) heard() string {
	var out []string
	for _, w := range a.all {
		said := []string{w.Name}
		for i, g := range w.Maps {
			if i == maxHeard {
				said = append(said, fmt.Sprintf("and %d more maps", len(w.Maps)-i))
				break
			}
			text := fmt.Sprintf("at %s of epoch %d, version %d", g.Position, g.Epoch, g.Version)
			if len(w.Maps) > 1 {
				text = "with " + g.Name + " " + text
			}
			said = append(said, text)
		}
		if !w.There {
			said = append(said, fmt.Sprintf("(%s ago)", w.Ago.Round(time.Second)))
		}
		out = append(out, strings.Join(said, " "))
	}
	return strings.Join(out, ", ")
}

// command is what rebuilds the registry.
func (a *adoption) command(o AdoptOrder) *registry.Adopt {
	reg := a.m.reg
	c := &registry.Adopt{
		Over: reg.Cluster, Cluster: a.cluster, Dropped: a.dropped, Stamps: reg.Stamps.Newest().Count,
		Reason: o.Reason, By: o.By, Heard: protocol.Line(a.heard(), protocol.MaxDetail/2), Loss: protocol.Line(strings.Join(a.doubt, "; "), protocol.MaxDetail/4),
	}
	for _, w := range a.all {
		c.Stamps = max(c.Stamps, w.Stamp.Count)
		if w.There {
			c.Nodes = append(c.Nodes, entryOf(w.NodeReport))
		}
	}
	c.Stamps += stampLeap
	for _, id := range sortedKeys(a.chosen) {
		c.Maps = append(c.Maps, a.mapOf(id))
	}
	nameApart(c.Maps)
	return c
}

// nameApart renames maps so that no two have the same name: one may have been created again
// while the registry did not know the other. The one with the higher epoch keeps its name.
func nameApart(maps []registry.AdoptMap) {
	first := map[string]int{}
	for i, g := range maps {
		other, twice := first[g.Name]
		switch {
		case !twice:
			first[g.Name] = i
			continue
		case g.Epoch > maps[other].Epoch:
			first[g.Name] = i
		default:
			other = i
		}
		maps[other].Name = fmt.Sprintf("%.40s-%d", g.Name, maps[other].Map)
	}
}

func (a *adoption) mapOf(id protocol.MapID) registry.AdoptMap {
	reg, next := a.m.reg, a.chosen[id]
	rec := reg.Maps[id]
	out := registry.AdoptMap{
		Map: id, Name: rec.Name, Over: rec.Version, Primary: protocol.ReplicaBoot{UUID: next.UUID, Boot: next.Boot},
		Epoch: max(rec.Epoch, reg.Adopted), Version: rec.Version, Members: []protocol.UUID{next.UUID},
	}
	holdersFirst := func(w Witness) int {
		if w.Holds(id) {
			return 0
		}
		return 1
	}
	others := slices.Clone(a.all)
	slices.SortStableFunc(others, func(v, w Witness) int { return cmp.Compare(holdersFirst(v), holdersFirst(w)) })
	for _, w := range others {
		g := w.Map(id)
		out.Name = cmp.Or(out.Name, g.Name)
		out.Epoch = max(out.Epoch, g.Epoch, g.Position.Epoch)
		out.Version = max(out.Version, g.Version)
		old := reg.Nodes[w.Name]
		kept := old.UUID == w.UUID && old.Maintenance || w.Follower
		if w.There && w.UUID != next.UUID && !kept && len(out.Members) < reg.Settings.WantCopies {
			out.Members = append(out.Members, w.UUID)
		}
	}
	if out.Name = cmp.Or(out.Name, strconv.FormatUint(uint64(id), 10)); id == protocol.DefaultMap {
		out.Name = protocol.DefaultMapName
	}
	out.Epoch, out.Version = out.Epoch+1+adoptLeap, out.Version+1+adoptLeap
	return out
}

// stampLeap is how many counts an adoption skips: the minutes of 31 years. So no stamp
// of the lost registry counts any more, even if no heard node has the newest one.
const stampLeap = 1 << 24

const (
	// MaxRefused bounds the refused nodes that a monitor remembers. The one that was
	// silent for longest is dropped first.
	MaxRefused = 64
	// refusedKeptFor is how long a refused node is remembered after its last report. An
	// adoption must know about every node that was there.
	refusedKeptFor = 10 * time.Minute
	// refusedFreshFor is how recent its last report must be for the node to count as
	// running.
	refusedFreshFor = time.Second
)

// refusedNode is a node that this monitor refuses. If the registry is lost, the refused
// nodes with a journal are what an adoption rebuilds it from.
type refusedNode struct {
	report protocol.NodeReport
	heard  time.Time
	why    string
}

// placeOf identifies a data directory together with its address, so that copies at
// other addresses stay apart.
func placeOf(n protocol.NodeReport) string { return string(n.UUID) + "@" + n.Address }

// refusedNodes has the refused nodes, by directory and address: see placeOf.
type refusedNodes map[string]refusedNode

// refuseNode refuses a node, and remembers its newest report.
func (m *Monitor) refuseNode(n protocol.NodeReport, err error, now time.Time) error {
	if isNew := m.refused.add(refusedNode{n, now, err.Error()}); isNew {
		m.log(LogWarn, n.Name, "node refused", err.Error())
	}
	return err
}

// add stores a node, and reports whether it was not known. It makes room for it.
func (r refusedNodes) add(n refusedNode) (isNew bool) {
	place := placeOf(n.report)
	old, known := r[place]
	if known && n.report.Boot.Count < old.report.Boot.Count {
		return false // a delayed report of an earlier boot
	}
	if !known {
		maps.DeleteFunc(r, func(_ string, s refusedNode) bool { return n.heard.Sub(s.heard) > refusedKeptFor })
		for len(r) >= MaxRefused {
			delete(r, slices.MinFunc(sortedKeys(r), func(a, b string) int { return r[a].heard.Compare(r[b].heard) }))
		}
	}
	r[place] = n
	return !known
}

// refuseForeign returns the refusal of a node of another cluster. If this registry is
// unused, it explains how to rebuild a lost one.
func (c *cluster) refuseForeign(n protocol.NodeReport) error {
	text := "point it at its own monitors, or give it an empty data directory"
	if !c.reg.InUse() {
		text = "if this registry is new because the old one was lost, have it rebuilt from the nodes with client -adopt; else " + text
	}
	return problem.Errorf(problem.WrongCluster, "%s belongs to cluster %s and this monitor to %s: %s", n.Name, n.Cluster, c.reg.Cluster, text)
}

// take removes a node that is registered now.
func (r refusedNodes) take(e registry.NodeEntry) (n refusedNode, known bool) {
	place := placeOf(protocol.NodeReport{UUID: e.UUID, Address: e.Address})
	n, known = r[place]
	delete(r, place)
	return n, known
}

// withData returns a refused node that is running and has taken part in an epoch, if there is
// one. Its cluster may have lost its registry. Its own journal may be empty, but other nodes
// then have records.
func (r refusedNodes) withData(now time.Time) (protocol.NodeReport, bool) {
	for _, place := range sortedKeys(r) {
		n := r[place]
		if (!n.report.IsEmpty() || n.report.Epoch() > 0) && now.Sub(n.heard) <= refusedFreshFor {
			return n.report, true
		}
	}
	return protocol.NodeReport{}, false
}

// refuseUnknown returns the refusal of a node whose journal was written under another
// registry of the same cluster.
func refuseUnknown(name string) error {
	return problem.Errorf(problem.RegistryBehind, "%s has a journal that this registry does not know: if the registry is an old copy, bring back the newest one, or have it rebuilt from the nodes with client -adopt", name)
}
