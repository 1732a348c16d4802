package page

import (
	"cmp"
	"fmt"
	"net"
	"slices"
	"strings"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// summary returns the sentence that matters most, and how urgent it is.
func (v *View) summary(c wire.Cluster, may Rights) (Health, string) {
	var unserved, refusing, alone, lacking int
	for _, m := range v.Maps {
		switch {
		case !m.Serving:
			unserved++
		case m.Health == Failure:
			refusing++
		case m.Next == "":
			alone++
		case m.Health == Warning:
			lacking++
		}
	}
	switch all := len(v.Maps); {
	case c.Cluster == "":
		return Failure, sentence(cmp.Or(c.Unknown, wire.NotKnown))
	case all == 0 && !may.All:
		return Warning, "There is no map that you may see."
	case all == 0:
		return Warning, sentence(wire.NoMap)
	case len(c.Nodes) == 0 && may.All:
		return Failure, "No node has joined yet: start some, with the addresses of the monitors in -monitors."
	case unserved > 0:
		return Failure, v.share(unserved, "has", "have") + " no primary that is known to serve."
	case refusing > 0:
		return Failure, v.share(refusing, "refuses", "refuse") + " writes."
	case alone > 0 && c.Settings.WantCopies > 1:
		return Warning, v.served() + ", but no failover is possible for " + v.some(alone, "any") + " now."
	case lacking > 0:
		return Warning, v.served() + ", but copies are missing for " + v.some(lacking, "all") + "."
	case alone > 0:
		return v.worst(), v.served() + ". One copy of each is wanted, so there may be no node that could take over."
	}
	return v.worst(), v.served() + v.safety()
}

// worst returns the health of a cluster whose maps are well.
func (v *View) worst() Health {
	if len(v.Problems) > 0 {
		return Warning
	}
	return Well
}

// served is true if all maps are served.
func (v *View) served() string {
	if len(v.Maps) == 1 {
		return fmt.Sprintf("%s serves map %s", v.Maps[0].Primary, v.Maps[0].Name)
	}
	return fmt.Sprintf("All %d maps are served", len(v.Maps))
}

// safety is true if each map has a candidate.
func (v *View) safety() string {
	if len(v.Maps) == 1 {
		return fmt.Sprintf(". If it failed now, %s would take over, and no acknowledged write would be lost.", v.Maps[0].Next)
	}
	return ". If the primary of any map failed now, another node would take over, and no acknowledged write would be lost."
}

// some names n of the maps, all of them with another word.
func (v *View) some(n int, all string) string {
	switch {
	case len(v.Maps) == 1:
		return "it"
	case n == len(v.Maps):
		return all + " of them"
	}
	return fmt.Sprintf("%d of them", n)
}

// share names some of the maps, with the verb.
func (v *View) share(n int, one, several string) string {
	switch {
	case len(v.Maps) == 1:
		return "Map " + v.Maps[0].Name + " " + one
	case n == 1:
		return fmt.Sprintf("1 of %d maps %s", len(v.Maps), one)
	}
	return fmt.Sprintf("%d of %d maps %s", n, len(v.Maps), several)
}

// sentence begins a text with a capital letter, and ends it.
func sentence(text string) string {
	if text == "" {
		return ""
	}
	return strings.ToUpper(text[:1]) + text[1:] + "."
}

// named is how many maps with the same problem are named.
const named = 5

// mapProblems names the maps that have a problem. Those with the same one are in one sentence.
func mapProblems(maps []Map) (all []string) {
	with := map[string][]string{}
	var order []string
	for _, m := range maps {
		if m.problem == "" {
			continue
		}
		if with[m.problem] == nil {
			order = append(order, m.problem)
		}
		with[m.problem] = append(with[m.problem], m.Name)
	}
	for _, problem := range order {
		all = append(all, mapNames(with[problem])+": "+problem)
	}
	return all
}

// mapNames names one map or several.
func mapNames(names []string) string {
	switch more := len(names) - named; {
	case more > 0:
		return fmt.Sprintf("%d maps (%s and %d more)", len(names), strings.Join(names[:named], ", "), more)
	case len(names) > 1:
		return "maps " + strings.Join(names, ", ")
	}
	return "map " + names[0]
}

// clusterProblems lists what is wrong beside the maps, as client -status and -explain do.
func clusterProblems(by string, c wire.Cluster) (all []string) {
	if c.Settings.Paused {
		all = append(all, wire.Paused)
	}
	for _, n := range c.Nodes {
		all = append(all, nodeProblem(by, n), copyProblem(n), keptProblem(n, c.Settings), followerProblem(n))
	}
	for _, m := range c.Monitors {
		if !m.Reachable {
			all = append(all, notReached(by, m.Name))
		}
	}
	for _, d := range c.Differences() {
		all = append(all, d.String())
	}
	for _, n := range c.Refused {
		all = append(all, n.Why)
	}
	all = append(all, c.AddressProblems()...)
	all = append(all, c.Stray(), c.FeaturesOff(), togetherProblem(c))
	return slices.DeleteFunc(all, func(s string) bool { return s == "" })
}

func nodeProblem(by string, n wire.NodeView) string {
	switch {
	case n.State == protocol.StateUnreachable:
		return notReached(by, n.Name)
	case n.Closed != "":
		return n.Closed
	case n.State == protocol.StateCorrupt:
		return n.Name + " has a damaged journal: another copy is needed"
	case n.Disk.Gone:
		return "the data directory of " + n.Name + " was deleted or replaced: it stops once another node has its data, so start one"
	case n.Disk.Full:
		return n.Name + " has a full disk: make room on it"
	case n.Removed:
		return n.Name + " is removed from the cluster"
	case n.Maintenance:
		return n.Name + " is in maintenance: end that with client -maintenance " + n.Name + "=off"
	}
	return ""
}

// togetherProblem says that the loss of one machine would take both a node and the monitors that a
// failover needs. Clusters on one machine are for trying things, and loopback addresses say so.
func togetherProblem(c wire.Cluster) string {
	monitors := map[string][]string{} // names by host
	for _, m := range c.Monitors {
		if host := hostOf(m.Address); !isLoopback(host) {
			monitors[host] = append(monitors[host], m.Name)
		}
	}
	majority := len(c.Monitors)/2 + 1
	for _, n := range c.Nodes {
		lost := monitors[hostOf(n.Address)]
		if n.Removed || len(lost) == 0 || len(c.Monitors)-len(lost) >= majority {
			continue
		}
		return fmt.Sprintf("%s and %s are on the same machine: if it fails, no other node takes over. Run monitors on machines of their own", n.Name, strings.Join(lost, ", "))
	}
	return ""
}

func hostOf(address string) string {
	host, _, err := net.SplitHostPort(address)
	if err != nil {
		return address
	}
	return host
}

func isLoopback(host string) bool {
	ip := net.ParseIP(host)
	return host == "localhost" || host == "" || ip != nil && ip.IsLoopback()
}

// copyProblem says why a node does not catch up. Where it is several maps, it is often for one reason.
func copyProblem(n wire.NodeView) string {
	var with []wire.NodeMapView
	for _, m := range n.Maps {
		if m.Trouble != "" {
			with = append(with, m)
		}
	}
	switch len(with) {
	case 0:
		return ""
	case 1:
		return fmt.Sprintf("%s failed to copy map %s, and tries again: %s", n.Name, with[0].Name, with[0].Trouble)
	}
	return fmt.Sprintf("%s failed to copy %d maps, and tries again; %s: %s", n.Name, len(with), with[0].Name, with[0].Trouble)
}

// keptProblem names the copies that a node keeps although it is a spare of their maps. One of them may be
// the last copy. A follower keeps all copies anyway.
func keptProblem(n wire.NodeView, s protocol.Settings) string {
	var names []string
	for _, m := range n.Maps {
		if m.State == protocol.StateSpare {
			names = append(names, m.Name)
		}
	}
	if len(names) == 0 || n.Follower {
		return ""
	}
	return fmt.Sprintf("%s is a spare, but keeps its copy of %s until the primary confirms %s in sync",
		n.Name, mapNames(names), count(s.WantCopies, "other copy", "other copies"))
}

// farBehind is the lag of a follower that counts as a problem, in milliseconds.
const farBehind = 30_000

// followerProblem says why a follower does not follow, or in which map it is furthest behind.
func followerProblem(n wire.NodeView) string {
	if !n.Follower || n.NotFollowing != "" || len(n.Maps) == 0 {
		return n.NotFollowing
	}
	worst := slices.MaxFunc(n.Maps, func(a, b wire.NodeMapView) int { return cmp.Compare(a.CopiesBehindMS, b.CopiesBehindMS) })
	if worst.CopiesBehindMS < farBehind {
		return ""
	}
	return fmt.Sprintf("the follower %s is behind in map %s: %s", n.Name, worst.Name, worst.Behind())
}

func notReached(by, name string) string {
	return name + " is down, or " + by + " does not reach it"
}

// ifFailed says what would happen to the maps of a node if it failed now.
func ifFailed(node string, maps []Map) string {
	var taken, waiting []string
	next, why, copies := "", "", false
	for _, m := range maps {
		copies = copies || slices.Contains(m.InSync, node)
		switch {
		case m.Primary != node || !m.Serving:
		case m.Next != "":
			taken, next = append(taken, m.Name), m.Next
		default:
			waiting, why = append(waiting, m.Name), m.Why
		}
	}
	var text []string
	if len(taken) > 0 {
		if len(taken) > 1 {
			next = "Other nodes"
		}
		text = append(text, next+" would take over "+names(taken)+", and no acknowledged write would be lost.")
	}
	if len(waiting) > 0 {
		text = append(text, "No node would take over "+names(waiting)+", and requests would wait: "+why+".")
	}
	switch {
	case len(text) > 0:
		return strings.Join(text, " ")
	case copies:
		return "It serves no map as the primary. Writes to its copies would wait for a moment, until the primaries go on without it."
	}
	return "No request would wait: it has no copy that is in sync."
}

// names returns the names of some maps, or their number.
func names(maps []string) string {
	if len(maps) == 1 {
		return "map " + maps[0]
	}
	return fmt.Sprintf("%d maps", len(maps))
}
