package protocol_test

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// rebuildMutants returns the mutants for registry rebuilds.
func rebuildMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("an adoption that may lose writes needs --force", "failover/internal/rebuild/rebuild.go", "if len(p.risks) > 0 && !req.Force {", "if false {"),
		mutant.One("a longer journal has more records", "failover/internal/rebuild/rebuild.go", "case replica.Position.Compare(chosen.Position) > 0:", "case false:"),
		mutant.One("a node with a later epoch may have more records", "failover/internal/rebuild/rebuild.go", "case replica.Position.Epoch <= chosen.Position.Epoch && replica.Epoch > chosen.Epoch:", "case false:"),
		mutant.One("a serving primary must be the named node", "failover/internal/rebuild/rebuild.go", "case replica.Serving:", "case false:"),
		mutant.One("every node that a heard node knows must be heard", "failover/internal/rebuild/rebuild.go", "if runningDirs[u] {", "if runningDirs[u] || true {"),
		mutant.One("another directory of the same name does not count as the known one", "failover/internal/rebuild/rebuild.go", "delete(present, name)", "_ = present"),
		mutant.One("every registered node must be heard", "failover/internal/rebuild/rebuild.go", "for name := range p.reg.Nodes {", "for name := range map[string]bool{} {"),
		mutant.One("every node that was heard must still be running", "failover/internal/rebuild/rebuild.go", `missing[n.Name] = fmt.Sprintf("%s was last heard`, `_ = fmt.Sprintf("%s was last lastContact`),
		mutant.One("a restarted node does not know the other nodes", "failover/internal/rebuild/rebuild.go", "if !n.IsUnusable() && n.Version() == 0 && (", "if false && ("),
		mutant.One("the same for the named node, even if it is empty", "failover/internal/rebuild/rebuild.go", "(p.isNextPrimary(n.UUID) || !n.IsEmpty())", "!n.IsEmpty()"),
		mutant.One("other empty nodes need not know the others", "failover/internal/rebuild/rebuild.go", "(p.isNextPrimary(n.UUID) || !n.IsEmpty())", "true"),
		mutant.One("a directory that was heard and is gone counts as missing", "failover/internal/rebuild/rebuild.go", "if !n.IsEmpty() {", "if false {"),
		mutant.One("each name has only one process", "failover/internal/rebuild/rebuild.go", "; twice {", "; twice && false {"),
		mutant.One("a damaged journal may have had more records", "failover/internal/rebuild/rebuild.go", "case replica.IsCorrupt():", "case false:"),
		mutant.One("the new epoch is above all that were heard", "failover/internal/rebuild/rebuild.go", "rebuilt.Epoch = max(rebuilt.Epoch, replica.Epoch, replica.Position.Epoch)", "_ = replica.Epoch"),
		mutant.One("the new version is above all that were heard", "failover/internal/rebuild/rebuild.go", "rebuilt.Version = max(rebuilt.Version, replica.Version)", "_ = replica.Version"),
		mutant.One("an adoption skips epochs and versions", "failover/internal/rebuild/rebuild.go", "1 + Leap\n\trebuilt.Version += 1 + Leap", "1\n\trebuilt.Version += 1"),
		mutant.One("a registry in use cannot be adopted by another cluster", "failover/internal/rebuild/rebuild.go", "if config := p.reg.Maps[id]; config.Epoch > 0 {", "if config := p.reg.Maps[id]; config.Epoch > 99 {"),
		mutant.One("the same, checked by the registry", "registry/rebuild.go", "case a.Cluster != reg.Cluster && config.Epoch > 0:", "case false:"),
		mutant.One("a registry that is up to date cannot be adopted", "failover/internal/rebuild/rebuild.go", "replica.Epoch > config.Epoch || replica.Version > config.Version {", "true || replica.Epoch > config.Epoch {"),
		mutant.One("only the leader adopts", "failover/admin.go", "case !m.leader || m.reg.Cluster == \"\":", "case false:"),
		mutant.One("an adoption waits until the monitor has finished learning", "failover/admin.go", "case m.inGracePeriod(now):", "case false:"),
		mutant.One("an adoption is decided on a version", "registry/rebuild.go", "case config.Version != m.DecidedOn:", "case false:"),
		mutant.One("an adoption is decided on a cluster", "registry/rebuild.go", "case a.DecidedOn != reg.Cluster:", "case false:"),
		mutant.One("an adoption does not lower epoch or version", "registry/rebuild.go", "case m.Epoch <= config.Epoch || m.Version <= config.Version:", "case false:"),
		mutant.One("an adoption does not exceed what replicas accept", "registry/rebuild.go", "case !protocol.IsPossible(m.Epoch, at) || !protocol.IsPossible(m.Version, at):", "case false:"),
		mutant.One("after an adoption only the named copy is in sync", "registry/rebuild.go", "[]protocol.UUID{m.Primary.UUID},", "slices.Clone(m.Members),"),
		mutant.One("an adoption that may lose writes counts as an override", "registry/rebuild.go", "if a.Loss != \"\" {\n\t\t\tconfig.ForcedEpoch", "if false {\n\t\t\tconfig.ForcedEpoch"),
		mutant.One("the registry takes over the nodes' cluster", "registry/rebuild.go", "reg.Former, reg.Cluster = reg.Cluster, a.Cluster", "_ = a.Cluster"),
		mutant.One("nodes that joined the new cluster are removed from the registry", "registry/rebuild.go", "reg.Committed = nil, nil, nil, nil", "reg.Committed = reg.Nodes, nil, nil, nil"),
		mutant.One("a replaced boot is remembered", "registry/rebuild.go", "n.Replaced = append(n.Replaced, was)", "_ = was"),
		mutant.One("an empty registry takes empty journals", "registry/node.go", "c.Journal > 0 && c.Journal < r.Rebuilt", "c.Journal > 0"),
		mutant.One("a registry accepts only journals of its own cluster", "registry/node.go", "c.Cluster == r.Cluster && c.Journal", "c.Journal"),
		mutant.One("no new map while the registry of an old one may be lost", "failover/members.go", "\tif f.config.Epoch > 0 {", "\tif true {"),
		mutant.One("the same when the members are already chosen", "failover/members.go", "\tif f.config.Epoch > 0 {", "\tif f.config.Epoch > 0 || len(f.config.Members) > 0 {"),
		mutant.One("the same if only an empty member of the lost map is there", "failover/internal/admission/rejected.go", "|| p.Report.Epoch() > 0) &&", ") &&"),
		mutant.One("the same for nodes of this cluster", "failover/members.go", "\tnode, found := f.m.admission.RejectedWithData(f.now)\n\tswitch {", "\tnode, found := f.m.admission.RejectedWithData(f.now)\n\tfound = found && node.Cluster != f.m.reg.Cluster\n\tswitch {"),
		mutant.One("a node that is gone does not delay the first primary", "failover/internal/admission/rejected.go", " > 0) && p.isRunning(now) {", " > 0) {"),
		mutant.One("the number of refused nodes is bounded", "failover/internal/admission/rejected.go", "len(c.rejected) >= MaxRejected", "len(c.rejected) >= 99*MaxRejected"),
		mutant.One("the newest boot of a refused node counts", "failover/internal/admission/rejected.go", "report.Incarnation.Count >= c.rejected[i].Report.Incarnation.Count", "true"),
		mutant.One("an unknown stamp allows an adoption", "failover/internal/rebuild/rebuild.go", "if !p.reg.Generations.Knows(n.Generation) {", "if false {"),
		mutant.One("a node that knows the others only from an old copy needs force, by its stamp", "failover/internal/rebuild/rebuild.go", "if p.knowsOnlyStaleRegistry(n) {", "if false {"),
		mutant.One("a primary that serves with an unknown stamp knows the others", "failover/internal/rebuild/rebuild.go", " && !replica.Serving {", " {"),
		mutant.One("an adoption skips stamps", "failover/internal/rebuild/rebuild.go", "command.Generations += GenerationLeap", "_ = command"),
		mutant.One("a primary with an unknown stamp changes no in-sync set", "registry/insync.go", "case !r.Generations.Knows(c.Generation):", "case false:"),
		mutant.One("a node keeps an unknown stamp", "registry/generation.go", " && s.Knows(stored) {", " {"),
		mutant.One("each start has a stamp of its own", "failover/housekeeping.go", "m.reg.Generations.Latest().ID != m.generationID() || ", ""),
		mutant.One("the stamp of a refused node counts", "failover/facts.go", "if f.hasUnknownGeneration(report) &&", "if false &&"),
		mutant.One("an adopted node does not count as silent", "failover/node.go", "else if !w.matches(last.Report) {", "else {"),
	}
}

func TestRebuildMutants(t *testing.T) {
	mutanttest.Run(t, rebuildMutants(), mutant.Trial{Package: "./...", Tests: "Rebuil[dt]|^TestRejected_|^TestBootstrap_Deferred|StaleRegistry|Generation|Lost|Foreign"}, nil)
}
