package registry

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// MaxReplaced bounds the replaced boots that a node entry remembers, and MaxNodes the nodes of a
// cluster.
const (
	MaxReplaced = 32
	MaxNodes    = 1000
)

// MaxRemoved bounds the removed data directories that the registry remembers.
const MaxRemoved = 256

// NodeEntry is what the registry stores about one node. The node's configured name is
// the key.
type NodeEntry struct {
	Name        string        `json:"name"`
	UUID        protocol.UUID `json:"uuid"`
	Boot        protocol.Boot `json:"boot"`
	Address     string        `json:"address"`
	Priority    int           `json:"priority"`
	Maintenance bool          `json:"maintenance,omitempty"`
	// Follower means that the node copies all maps, and is a member of none.
	Follower bool `json:"follower,omitempty"`
	// Program is what the registered boot runs.
	Program protocol.Program `json:"program,omitzero"`
	// Removed means that an operator has removed the node from the cluster.
	Removed bool `json:"removed,omitempty"`
	// Replaced lists the earlier boots and directories of this name, newest last, at
	// most MaxReplaced. They are refused if they try to register again.
	Replaced []protocol.ReplicaBoot `json:"replaced,omitempty"`
	// Committed has the highest position of each map that was known to be committed
	// when this boot registered. If a replica in sync has less, its directory is an
	// older copy.
	Committed map[protocol.MapID]protocol.Position `json:"committed,omitempty"`
}

// HasReplaced reports whether this entry has replaced the given boot. It does not
// compare the counts of starts: a copy of the directory continues the count on its own.
func (n NodeEntry) HasReplaced(u protocol.UUID, b protocol.Boot) bool {
	return slices.Contains(n.Replaced, protocol.ReplicaBoot{UUID: u, Boot: b})
}

// RefuseReplaced returns the refusal of a boot that this entry has replaced.
func (n NodeEntry) RefuseReplaced(b protocol.Boot) error {
	return problem.Errorf(problem.DuplicateNode, "boot %s of %s has been replaced by boot %s at %s: stop one of the two processes, and start the other one again", b, n.Name, n.Boot, n.Address)
}

// Two copies of a data directory have the same uuid: directories are copied to other
// machines and restored from backups. So an in-sync replica is the directory at the
// address where it was added. It must also have everything that was known to be
// committed before it started. One case is not detected: an older copy at the same
// address, if no monitor had learned of the newer commits.

// Misplaced explains why a replica in sync cannot be promoted at its present address,
// and what to do.
func (n NodeEntry) Misplaced(r protocol.MapConfig) string {
	return fmt.Sprintf("%s runs at %s, and its copy that was in sync at %s: start it there; or, if its data directory was moved and no other machine has it any more, confirm that with client -moved %s",
		n.Name, n.Address, cmp.Or(r.Addresses[n.UUID], "an unknown address"), n.Name)
}

// NodeOf returns the node whose present data directory is u.
func (g Registry) NodeOf(u protocol.UUID) (NodeEntry, bool) {
	for _, n := range g.Nodes {
		if n.UUID == u {
			return n, true
		}
	}
	return NodeEntry{}, false
}

// NameOf returns the name of the node that has, or last had, directory u. If none is
// known, it returns u.
func (g Registry) NameOf(u protocol.UUID) string {
	for _, n := range g.Nodes {
		if n.UUID == u {
			return n.Name
		}
	}
	// Several nodes may have had the directory. The sorted order gives every monitor
	// the same history.
	for _, name := range slices.Sorted(maps.Keys(g.Nodes)) {
		if slices.ContainsFunc(g.Nodes[name].Replaced, func(r protocol.ReplicaBoot) bool { return r.UUID == u }) {
			return name + " (a replaced data directory)"
		}
	}
	return string(u)
}

// Knows reports whether u is or was a registered data directory, or is still in a
// configuration.
func (g Registry) Knows(u protocol.UUID) bool {
	for _, n := range g.Nodes {
		if n.UUID == u || slices.ContainsFunc(n.Replaced, func(r protocol.ReplicaBoot) bool { return r.UUID == u }) {
			return true
		}
	}
	for _, r := range g.Maps {
		if r.IsMember(u) || r.IsInSync(u) {
			return true
		}
	}
	return false
}

// IsUsed reports whether a configuration names the data directory.
func (g Registry) IsUsed(u protocol.UUID) bool {
	for _, r := range g.Maps {
		if r.IsMember(u) || r.IsInSync(u) || r.Primary.UUID == u {
			return true
		}
	}
	return false
}

// Register adds a node, or a new boot, directory or address of a known node.
type Register struct {
	Node NodeEntry `json:"node"`
	// Epoch is the highest epoch that the node has accepted in any map. Empty means
	// that its journals have no records.
	Epoch protocol.Epoch `json:"epoch"`
	Empty bool           `json:"empty"`
	// Over is the boot that was registered under this name when the monitor decided.
	// The registry refuses the command if that has changed. Otherwise a delayed command
	// could replace a running process by a dead one. The zero value means that the name
	// was free; nil replaces any boot.
	Over *protocol.ReplicaBoot `json:"over,omitempty"`
	// Cluster is the cluster id in the node's directory, empty before it joined one.
	// Journal is the epoch of the newest record in it.
	Cluster string         `json:"cluster,omitempty"`
	Journal protocol.Epoch `json:"journal,omitempty"`
	// Committed has the highest position of each map that the deciding monitor knows to
	// be committed.
	Committed map[protocol.MapID]protocol.Position `json:"committed,omitempty"`
}

func (c Register) apply(g Registry, at time.Time) (Registry, error) {
	n := c.Node
	if g.Cluster == "" {
		return g, problem.Errorf(problem.WrongCluster, "the registry has not been founded yet")
	}
	old, known := g.Nodes[n.Name]
	if r := c.check(g, old, known); r != nil {
		return g, r
	}
	// A removed node that returns with a new directory is a new node.
	if !old.Removed || old.UUID == n.UUID {
		n.Maintenance, n.Removed = old.Maintenance, old.Removed
	}
	n.Replaced, n.Committed = old.Replaced, old.Committed
	newUUID := known && old.UUID != n.UUID
	newBoot := known && old.Boot != n.Boot
	if newUUID || newBoot || !known {
		g.Committed = HigherOf(g.Committed, c.Committed)
		n.Committed = g.Committed
	}
	if newUUID || newBoot {
		n.Replaced = append(slices.Clone(old.Replaced), protocol.ReplicaBoot{UUID: old.UUID, Boot: old.Boot})
		if len(n.Replaced) > MaxReplaced {
			n.Replaced = n.Replaced[len(n.Replaced)-MaxReplaced:]
		}
	}
	g.Nodes = maps.Clone(g.Nodes)
	if g.Nodes == nil {
		g.Nodes = map[string]NodeEntry{}
	}
	g.Nodes[n.Name] = n
	if newUUID {
		g = g.replaceMember(old.UUID, n.UUID)
	}
	if n.Follower || old.Follower {
		g = g.followersChanged()
	}
	switch {
	case newUUID:
		return g.note(HistoryEvent{Kind: "replaced", Node: n.Name, Detail: fmt.Sprintf("%s came with a new data directory %s in place of %s", n.Name, n.UUID, old.UUID)}, at), nil
	case newBoot:
		g = g.endLeaving(n.UUID)
		return g.note(HistoryEvent{Kind: "restarted", Node: n.Name, Detail: fmt.Sprintf("%s started again (boot %s)", n.Name, n.Boot)}, at), nil
	case !known:
		return g.note(HistoryEvent{Kind: "joined", Node: n.Name, Detail: fmt.Sprintf("%s joined at %s", n.Name, n.Address)}, at), nil
	case n.Follower && !old.Follower:
		return g.note(HistoryEvent{Kind: "follower", Node: n.Name, Detail: n.Name + " is a follower: it copies all maps, and no write waits for it"}, at), nil
	}
	return g, nil
}

func (c Register) check(g Registry, old NodeEntry, known bool) error {
	n := c.Node
	if err := protocol.CheckNode(n.Name, n.UUID, n.Boot, n.Address); err != nil {
		return err
	}
	if err := n.Program.CheckLevel(n.Name, g.Level); err != nil {
		return err
	}
	if n.Follower {
		if err := g.MayFollow(n.Name); err != nil {
			return err
		}
	}
	if !known && len(g.Nodes) >= MaxNodes {
		return problem.Errorf(problem.Forbidden, "there are %d nodes, and no more are possible: remove one first, with client -remove", len(g.Nodes))
	}
	for _, o := range g.Nodes {
		if o.Name != n.Name && o.UUID == n.UUID {
			return problem.Errorf(problem.DuplicateNode, "data directory %s is already registered under the name %s: give %s a directory of its own", n.UUID, o.Name, n.Name)
		}
	}
	if err := g.RefuseRemoved(n.Name, n.UUID); err != nil {
		return err
	}
	if !g.MayBring(c) {
		return problem.Errorf(problem.RegistryBehind, "%s has a journal that this registry does not know: it was written under another registry", n.Name)
	}
	if have := (protocol.ReplicaBoot{UUID: old.UUID, Boot: old.Boot}); c.Over != nil && *c.Over != have && have != (protocol.ReplicaBoot{UUID: n.UUID, Boot: n.Boot}) {
		return problem.Errorf(problem.StaleVersion, "%s is registered with boot %s, and the request was decided on boot %s", n.Name, have.Boot, c.Over.Boot)
	}
	if !known {
		return nil
	}
	if old.HasReplaced(n.UUID, n.Boot) {
		return old.RefuseReplaced(n.Boot)
	}
	return nil
}

// MayBring reports whether a data directory may be registered with the journal that it
// has. It may if the journal is empty, if the directory is known, or if the journal was
// written before an adoption that did not hear of this node. So an empty registry
// accepts only empty directories: a journal means that the old registry was lost.
func (g Registry) MayBring(c Register) bool {
	return c.Empty || g.Knows(c.Node.UUID) || c.Cluster == g.Cluster && c.Journal > 0 && c.Journal < g.Adopted
}

// RefuseRemoved returns a refusal if the data directory was removed from the cluster,
// or nil.
func (g Registry) RefuseRemoved(name string, u protocol.UUID) error {
	if !slices.Contains(g.Removed, u) {
		return nil
	}
	return problem.Errorf(problem.Forbidden, "the data directory of %s was removed from the cluster: start it with an empty one to have it join again", name)
}

// replaceMember replaces a data directory by a new one of the same node among the
// members. It leaves the in-sync sets alone: the new directory is empty, so it must not
// count as in sync under the old one's name.
func (g Registry) replaceMember(old, now protocol.UUID) Registry {
	for id, r := range g.Maps {
		i := slices.Index(r.Members, old)
		if i < 0 && !r.IsHeldOut(old) {
			continue
		}
		r = r.Clone()
		if i >= 0 {
			r.Members[i] = now
		}
		g = g.withMap(id, r)
	}
	return g
}

// Move records that the data directory of a replica in sync was moved to the address at
// which its node is registered. An operator must confirm it: the monitors cannot know
// whether the old machine still has the directory.
type Move struct {
	Node string        `json:"node"`
	UUID protocol.UUID `json:"uuid"`
	Boot protocol.Boot `json:"boot"`
	By   string        `json:"by,omitempty"` // the operator, for the history
	// Register, if set, registers the node at the new address first. That is needed if
	// the old address does not respond, so that the monitor cannot know whether the old
	// process is gone.
	Register *Register `json:"register,omitempty"`
}

// apply stores the new address of a replica in sync, after an operator has confirmed
// that its data directory was moved.
func (c Move) apply(g Registry, at time.Time) (Registry, error) {
	before, from := g, ""
	if c.Register != nil {
		from = g.Nodes[c.Node].Address
		next, err := c.Register.apply(g, at)
		if err != nil {
			return before, err
		}
		g = next
	}
	n, ok := g.Nodes[c.Node]
	if !ok || n.UUID != c.UUID || n.Boot != c.Boot {
		return before, problem.Errorf(problem.StaleVersion, "boot %s of %s is not the one that is registered: look again", c.Boot, c.Node)
	}
	for _, id := range slices.Sorted(maps.Keys(g.Maps)) {
		if r := g.Maps[id]; r.IsInSync(c.UUID) && r.Addresses[c.UUID] != n.Address {
			r = r.Clone()
			from = r.Addresses[c.UUID]
			r.Addresses[c.UUID] = n.Address
			g = g.withMap(id, r)
		}
	}
	if from == "" {
		return before, problem.Errorf(problem.StaleVersion, "%s is not in sync at another address: there is nothing to record", c.Node)
	}
	return g.note(HistoryEvent{
		Kind: "moved", Node: c.Node,
		Detail: fmt.Sprintf("the data directory of %s was moved from %s to %s, confirmed by %s", c.Node, from, n.Address, cmp.Or(c.By, "an operator")),
	}, at), nil
}

// Remove marks a node as removed from the cluster. It is refused for a primary, and for
// the only copy of a map.
type Remove struct {
	Node string `json:"node"`
	By   string `json:"by,omitempty"` // the operator, for the history
}

// apply marks a node as removed. The monitor's rules then take it out of its maps, and
// delete its entry once it has stopped.
func (c Remove) apply(g Registry, at time.Time) (Registry, error) {
	n, ok := g.Nodes[c.Node]
	switch {
	case !ok:
		return g, problem.Errorf(problem.NotFound, "no node is named %q", c.Node)
	case n.Removed:
		return g, nil
	}
	for _, id := range slices.Sorted(maps.Keys(g.Maps)) {
		r := g.Maps[id]
		switch {
		case r.Epoch == 0 && r.IsMember(n.UUID):
			return g, problem.Errorf(problem.StaleVersion, "map %s has no primary yet, and %s may become it: wait until it has one", g.MapName(id), c.Node)
		case len(r.InSync) == 1 && r.IsInSync(n.UUID), len(r.Members) == 1 && r.IsMember(n.UUID):
			return g, problem.Errorf(problem.WouldLoseData, "%s holds the only copy of map %s: bring another node in sync first, which -status shows", c.Node, g.MapName(id))
		case r.Epoch > 0 && r.Primary.UUID == n.UUID:
			return g, problem.Errorf(problem.StaleVersion, "%s is the primary of map %s: change that with client -switchover first", c.Node, g.MapName(id))
		case r.IsMember(n.UUID) && !g.staysWithout(r, n.UUID):
			return g, problem.Errorf(problem.WouldLoseData, "%s is the last member of map %s that is not removed: start another node first", c.Node, g.MapName(id))
		}
	}
	n.Removed = true
	g.Nodes = maps.Clone(g.Nodes)
	g.Nodes[c.Node] = n
	g = g.followersChanged()
	detail := c.Node + " is removed from the cluster"
	if c.By != "" {
		detail += ", by " + c.By
	}
	return g.note(HistoryEvent{Kind: "removed", Node: c.Node, Detail: detail}, at), nil
}

// staysWithout reports whether a member other than u stays in the map. If all members
// were marked as removed, each would wait for another to take over.
func (g Registry) staysWithout(r protocol.MapConfig, u protocol.UUID) bool {
	return slices.ContainsFunc(r.Members, func(other protocol.UUID) bool {
		n, ok := g.NodeOf(other)
		return other != u && ok && !n.Removed
	})
}

// Forget deletes the entry of a removed node that has stopped and is in no map any
// more.
type Forget struct {
	Node string        `json:"node"`
	UUID protocol.UUID `json:"uuid"`
	Boot protocol.Boot `json:"boot"`
}

// apply deletes the entry of a removed node that is in no map any more. It remembers
// the data directories, so that they cannot register again.
func (c Forget) apply(g Registry, at time.Time) (Registry, error) {
	n, ok := g.Nodes[c.Node]
	switch {
	case !ok || n.UUID != c.UUID || n.Boot != c.Boot:
		return g, problem.Errorf(problem.StaleVersion, "boot %s of %s is not the one that is registered", c.Boot, c.Node)
	case !n.Removed:
		return g, problem.Errorf(problem.StaleVersion, "%s is not to be removed", c.Node)
	case g.IsUsed(n.UUID):
		return g, problem.Errorf(problem.StaleVersion, "%s is still in a map", c.Node)
	}
	g.Nodes = maps.Clone(g.Nodes)
	delete(g.Nodes, c.Node)
	g.Removed = append(slices.Clip(g.Removed), n.UUID)
	for _, r := range n.Replaced {
		if !slices.Contains(g.Removed, r.UUID) {
			g.Removed = append(g.Removed, r.UUID)
		}
	}
	if len(g.Removed) > MaxRemoved {
		g.Removed = slices.Clone(g.Removed[len(g.Removed)-MaxRemoved:])
	}
	return g.note(HistoryEvent{Kind: "forgotten", Node: c.Node, Detail: c.Node + " is gone and forgotten"}, at), nil
}
