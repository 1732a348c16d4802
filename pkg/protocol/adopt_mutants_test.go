package protocol_test

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// adoptMutants lists the rules for adoptions.
func adoptMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("an adoption that may lose writes needs -force", "failover/adopt.go", "if len(a.doubt) > 0 && !o.Force {", "if false {"),
		mutant.One("a longer journal has more records", "failover/adopt.go", "case g.Position.Compare(have.Position) > 0:", "case false:"),
		mutant.One("a node with a later epoch may have more records", "failover/adopt.go", "case g.Position.Epoch <= have.Position.Epoch && g.Epoch > have.Epoch:", "case false:"),
		mutant.One("a serving primary must be the named node", "failover/adopt.go", "case g.Serving:", "case false:"),
		mutant.One("every node that a heard node knows must be heard", "failover/adopt.go", "if living[u] {", "if living[u] || true {"),
		mutant.One("another directory of the same name does not count as the known one", "failover/adopt.go", "delete(there, name) // the running", "_ = there // the running"),
		mutant.One("every registered node must be heard", "failover/adopt.go", "for name := range a.m.reg.Nodes {", "for name := range map[string]bool{} {"),
		mutant.One("every node that was heard must still be running", "failover/adopt.go", "missing[w.Name] = fmt.Sprintf(\"%s was last heard", "_ = fmt.Sprintf(\"%s was last heard"),
		mutant.One("a restarted node does not know the other nodes", "failover/adopt.go", "if !w.IsUnusable() && w.Version() == 0 && (", "if false && ("),
		mutant.One("the same for the named node, even if it is empty", "failover/adopt.go", "(a.isChosen(w.UUID) || !w.IsEmpty())", "!w.IsEmpty()"),
		mutant.One("other empty nodes need not know the others", "failover/adopt.go", "(a.isChosen(w.UUID) || !w.IsEmpty())", "true"),
		mutant.One("a directory that was heard and is gone counts as missing", "failover/adopt.go", "if !w.There && !w.IsEmpty() {", "if false {"),
		mutant.One("each name has only one process", "failover/adopt.go", "twice {", "twice && false {"),
		mutant.One("a damaged journal may have had more records", "failover/adopt.go", "case g.IsCorrupt():", "case false:"),
		mutant.One("the new epoch is above all that were heard", "failover/adopt.go", "out.Epoch = max(out.Epoch, g.Epoch, g.Position.Epoch)", "_ = g.Epoch"),
		mutant.One("the new version is above all that were heard", "failover/adopt.go", "out.Version = max(out.Version, g.Version)", "_ = g.Version"),
		mutant.One("an adoption skips epochs and versions", "failover/adopt.go", "out.Epoch+1+adoptLeap, out.Version+1+adoptLeap", "out.Epoch+1, out.Version+1"),
		mutant.One("a registry in use cannot be adopted by another cluster", "failover/adopt.go", "if r := reg.Maps[id]; r.Epoch > 0 {", "if r := reg.Maps[id]; r.Epoch > 99 {"),
		mutant.One("the same, checked by the registry", "registry/adopt.go", "case a.Cluster != reg.Cluster && config.Epoch > 0:", "case false:"),
		mutant.One("a registry that is up to date cannot be adopted", "failover/adopt.go", "g.Epoch > r.Epoch || g.Version > r.Version {", "true || g.Epoch > r.Epoch {"),
		mutant.One("only the leader adopts", "failover/orders.go", "case !c.leader || c.reg.Cluster == \"\":", "case false:"),
		mutant.One("an adoption waits until the monitor has finished learning", "failover/orders.go", "case c.Learning(now):", "case false:"),
		mutant.One("an adoption is decided on a version", "registry/adopt.go", "case config.Version != m.Over:", "case false:"),
		mutant.One("an adoption is decided on a cluster", "registry/adopt.go", "case a.Over != reg.Cluster:", "case false:"),
		mutant.One("an adoption does not lower epoch or version", "registry/adopt.go", "case m.Epoch <= config.Epoch || m.Version <= config.Version:", "case false:"),
		mutant.One("an adoption does not exceed what replicas accept", "registry/adopt.go", "case !protocol.IsPossible(m.Epoch, at) || !protocol.IsPossible(m.Version, at):", "case false:"),
		mutant.One("after an adoption only the named copy is in sync", "registry/adopt.go", "[]protocol.UUID{m.Primary.UUID},", "slices.Clone(m.Members),"),
		mutant.One("an adoption that may lose writes counts as an override", "registry/adopt.go", "if a.Loss != \"\" {\n\t\t\tconfig.OverrideEpoch", "if false {\n\t\t\tconfig.OverrideEpoch"),
		mutant.One("the registry takes over the nodes' cluster", "registry/adopt.go", "reg.Former, reg.Cluster = reg.Cluster, a.Cluster", "_ = a.Cluster"),
		mutant.One("nodes that joined the new cluster are removed from the registry", "registry/adopt.go", "reg.Committed = nil, nil, nil, nil", "reg.Committed = reg.Nodes, nil, nil, nil"),
		mutant.One("a replaced boot is remembered", "registry/adopt.go", "n.Replaced = append(n.Replaced, was)", "_ = was"),
		mutant.One("an empty registry takes empty journals", "registry/node.go", "c.Journal > 0 && c.Journal < r.Adopted", "c.Journal > 0"),
		mutant.One("a registry accepts only journals of its own cluster", "registry/node.go", "c.Cluster == r.Cluster && c.Journal", "c.Journal"),
		mutant.One("no new map while the registry of an old one may be lost", "failover/members.go", "\tif s.rec.Epoch > 0 {", "\tif true {"),
		mutant.One("the same when the members are already chosen", "failover/members.go", "\tif s.rec.Epoch > 0 {", "\tif s.rec.Epoch > 0 || len(s.rec.Members) > 0 {"),
		mutant.One("the same if only an empty member of the lost map is there", "failover/adopt.go", "|| n.report.Epoch() > 0) && now", ") && now"),
		mutant.One("the same for nodes of this cluster", "failover/members.go", "\tn, there := s.refused.withData(s.now)\n\tswitch {", "\tn, there := s.refused.withData(s.now)\n\tthere = there && n.Cluster != s.reg.Cluster\n\tswitch {"),
		mutant.One("a node that is gone does not delay the first primary", "failover/adopt.go", " && now.Sub(n.heard) <= refusedFreshFor {", " {"),
		mutant.One("the number of refused nodes is bounded", "failover/adopt.go", "for len(r) >= MaxRefused {", "for len(r) >= 99*MaxRefused {"),
		mutant.One("the newest boot of a refused node counts", "failover/adopt.go", "if known && n.report.Boot.Count < old.report.Boot.Count {", "if known && n.report.Boot.Count < old.report.Boot.Count && false {"),
		mutant.One("an unknown stamp allows an adoption", "failover/adopt.go", "if !reg.Stamps.Knows(w.Stamp) {", "if false {"),
		mutant.One("a node that knows the others only from an old copy needs force, by its stamp", "failover/adopt.go", "if a.knowsOnlyOldCopy(w) {", "if false {"),
		mutant.One("a primary that serves with an unknown stamp knows the others", "failover/adopt.go", " && !g.Serving {", " {"),
		mutant.One("an adoption skips stamps", "failover/adopt.go", "c.Stamps += stampLeap", "_ = c"),
		mutant.One("a primary with an unknown stamp changes no in-sync set", "registry/insync.go", "case !r.Stamps.Knows(c.Stamp):", "case false:"),
		mutant.One("a node keeps an unknown stamp", "registry/stamp.go", " && s.Knows(stored) {", " {"),
		mutant.One("each start has a stamp of its own", "failover/upkeep.go", "u.reg.Stamps.Newest().ID != u.cfg.Stamp || ", ""),
		mutant.One("the stamp of a refused node counts", "failover/facts.go", "if r.Cluster == c.reg.Cluster && !c.reg.Stamps.Knows(r.Stamp) &&", "if false &&"),
		mutant.One("an adopted node does not count as silent", "failover/node.go", "w.report, w.heard = n.report, n.heard", "_ = n"),
	}
}

// TestAdoptMutants requires that the tests of adoptions find every mutant.
func TestAdoptMutants(t *testing.T) {
	mutanttest.Run(t, adoptMutants(), mutant.Trial{Package: "./...", Tests: "TestAn?[^M]*Adopt|Lost|Stranger|OldCopy|Missed|RegistryChecks|ABirth|Stamp"}, nil)
}
