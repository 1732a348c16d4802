package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// rebuildMutants returns the mutants for registry rebuilds.
func rebuildMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("a lossy rebuild requires force", "monitor/failover/internal/rebuild/rebuild.go", "if len(p.risks) > 0 && !req.Force {", "if false {"),
		mutant.One("a longer journal is a risk", "monitor/failover/internal/rebuild/rebuild.go", "case replica.Position.Compare(chosen.Position) > 0:", "case false:"),
		mutant.One("a later epoch is a risk", "monitor/failover/internal/rebuild/rebuild.go",
			"case replica.Position.Epoch <= chosen.Position.Epoch && replica.Epoch > chosen.Epoch:", "case false:"),
		mutant.One("a serving primary must be the target", "monitor/failover/internal/rebuild/rebuild.go", "case replica.Serving:", "case false:"),
		mutant.One("all known peers must report", "monitor/failover/internal/rebuild/rebuild.go", "if runningDirs[u] {", "if runningDirs[u] || true {"),
		mutant.One("a different directory does not stand in for a known peer", "monitor/failover/internal/rebuild/rebuild.go", "delete(present, name)", "_ = present"),
		mutant.One("all registered nodes must report", "monitor/failover/internal/rebuild/rebuild.go",
			"for name := range p.reg.Nodes {", "for name := range map[string]bool{} {"),
		mutant.One("all previously seen nodes must still be running", "monitor/failover/internal/rebuild/rebuild.go",
			`missing[n.Name] = fmt.Sprintf("%s was last seen`, `_ = fmt.Sprintf("%s was last seen`),
		mutant.One("a restarted node does not know its peers", "monitor/failover/internal/rebuild/rebuild.go",
			"if !n.IsUnusable() && n.Version() == 0 && (", "if false && ("),
		mutant.One("a restarted target is a risk even if empty", "monitor/failover/internal/rebuild/rebuild.go",
			"(p.isNextPrimary(n.UUID) || !n.IsEmpty())", "!n.IsEmpty()"),
		mutant.One("other empty nodes need not know their peers", "monitor/failover/internal/rebuild/rebuild.go", "(p.isNextPrimary(n.UUID) || !n.IsEmpty())", "true"),
		mutant.One("a vanished directory counts as missing", "monitor/failover/internal/rebuild/rebuild.go", "if !n.IsEmpty() {", "if false {"),
		mutant.One("node names must be unique", "monitor/failover/internal/rebuild/rebuild.go", "; duplicate {", "; duplicate && false {"),
		mutant.One("a corrupt journal is a risk", "monitor/failover/internal/rebuild/rebuild.go", "case replica.IsCorrupt():", "case false:"),
		mutant.One("the new epoch exceeds all reported epochs", "monitor/failover/internal/rebuild/rebuild.go",
			"rebuilt.Epoch = max(rebuilt.Epoch, replica.Epoch, replica.Position.Epoch)", "_ = replica.Epoch"),
		mutant.One("the new version exceeds all reported versions", "monitor/failover/internal/rebuild/rebuild.go",
			"rebuilt.Version = max(rebuilt.Version, replica.Version)", "_ = replica.Version"),
		mutant.One("a rebuild skips epochs and versions", "monitor/failover/internal/rebuild/rebuild.go",
			"1 + EpochBump\n\trebuilt.Version += 1 + EpochBump", "1\n\trebuilt.Version += 1"),
		mutant.One("a registry in use is not rebuilt from another cluster", "monitor/failover/internal/rebuild/rebuild.go",
			"if config := p.reg.Maps[id]; config.Epoch > 0 {", "if config := p.reg.Maps[id]; config.Epoch > 99 {"),
		mutant.One("the registry also rejects another cluster while in use", "pkg/protocol/registry/rebuild.go",
			"case r.Cluster != reg.Cluster && config.Epoch > 0:", "case false:"),
		mutant.One("an up-to-date registry is not rebuilt", "monitor/failover/internal/rebuild/rebuild.go",
			"replica.Epoch > config.Epoch || replica.Version > config.Version {", "true || replica.Epoch > config.Epoch {"),
		mutant.One("only the leader rebuilds", "monitor/failover/admin.go", "case !m.leader || m.reg.Cluster == \"\":", "case false:"),
		mutant.One("a rebuild waits for the grace period", "monitor/failover/admin.go", "case m.inGracePeriod(now):", "case false:"),
		mutant.One("a rebuild is conditional on the version", "pkg/protocol/registry/rebuild.go", "case config.Version != m.ExpectedVersion:", "case false:"),
		mutant.One("a rebuild is conditional on the cluster ID", "pkg/protocol/registry/rebuild.go", "case r.ExpectedCluster != reg.Cluster:", "case false:"),
		mutant.One("a rebuild never lowers the epoch or version", "pkg/protocol/registry/rebuild.go",
			"case m.Epoch <= config.Epoch || m.Version <= config.Version:", "case false:"),
		mutant.One("a rebuild stays within the range that replicas accept", "pkg/protocol/registry/rebuild.go",
			"case !protocol.IsPlausible(m.Epoch, at) || !protocol.IsPlausible(m.Version, at):", "case false:"),
		mutant.One("only the target is in sync after a rebuild", "pkg/protocol/registry/rebuild.go", "[]protocol.UUID{m.Primary.UUID},", "slices.Clone(m.Members),"),
		mutant.One("a lossy rebuild counts as a forced failover", "pkg/protocol/registry/rebuild.go",
			"if r.Loss != \"\" {\n\t\t\tconfig.ForcedEpoch", "if false {\n\t\t\tconfig.ForcedEpoch"),
		mutant.One("the registry assumes the nodes' cluster ID", "pkg/protocol/registry/rebuild.go",
			"reg.FormerCluster, reg.Cluster = reg.Cluster, r.Cluster", "_ = r.Cluster"),
		mutant.One("nodes of the interim cluster are dropped", "pkg/protocol/registry/rebuild.go",
			"reg.Committed = nil, nil, nil, nil", "reg.Committed = reg.Nodes, nil, nil, nil"),
		mutant.One("a replaced incarnation is remembered", "pkg/protocol/registry/rebuild.go", "n.Replaced = append(n.Replaced, previous)", "_ = previous"),
		mutant.One("an empty registry accepts only empty journals", "pkg/protocol/registry/node.go",
			"c.JournalEpoch > 0 && c.JournalEpoch < r.RebuildEpoch", "c.JournalEpoch > 0"),
		mutant.One("a registry accepts only journals of its own cluster", "pkg/protocol/registry/node.go", "c.Cluster == r.Cluster && c.JournalEpoch", "c.JournalEpoch"),
		mutant.One("bootstrap is deferred while a registry may be lost", "monitor/failover/members.go", "\tif f.config.Epoch > 0 {", "\tif true {"),
		mutant.One("bootstrap is deferred even if members are chosen", "monitor/failover/members.go",
			"\tif f.config.Epoch > 0 {", "\tif f.config.Epoch > 0 || len(f.config.Members) > 0 {"),
		mutant.One("bootstrap is deferred for an empty member of the lost map", "monitor/failover/internal/admission/rejected.go",
			"|| p.Report.Epoch() > 0) &&", ") &&"),
		mutant.One("bootstrap is deferred for nodes of the same cluster", "monitor/failover/members.go",
			"\tnode, found := f.m.admission.RejectedWithData(f.now)\n\tswitch {",
			"\tnode, found := f.m.admission.RejectedWithData(f.now)\n\tfound = found && node.Cluster != f.m.reg.Cluster\n\tswitch {"),
		mutant.One("a stopped node does not defer bootstrap", "monitor/failover/internal/admission/rejected.go", " > 0) && p.isRunning(now) {", " > 0) {"),
		mutant.One("the number of rejected nodes is bounded", "monitor/failover/internal/admission/rejected.go",
			"len(c.rejected) >= MaxRejected", "len(c.rejected) >= 99*MaxRejected"),
		mutant.One("a rejected node's latest incarnation wins", "monitor/failover/internal/admission/rejected.go",
			"report.Incarnation.Count >= c.rejected[i].Report.Incarnation.Count", "true"),
		mutant.One("an unknown generation permits a rebuild", "monitor/failover/internal/rebuild/rebuild.go",
			"if !p.reg.Generations.Contains(n.Generation) {", "if false {"),
		mutant.One("peers known only from a stale registry require force", "monitor/failover/internal/rebuild/rebuild.go", "if p.hasOnlyStalePeers(n) {", "if false {"),
		mutant.One("a serving primary with an unknown generation knows its peers", "monitor/failover/internal/rebuild/rebuild.go", " && !next.Map(id).Serving {", " {"),
		mutant.One("a former primary must know its peers too", "monitor/failover/internal/rebuild/rebuild.go", " || replica.Position.Seq > 0", ""),
		mutant.One("an unregistered in-sync replica is a known peer", "pkg/protocol/mapconfig.go", "{c.InSync, c.Members}", "{c.Members}"),
		mutant.One("an unregistered member is a known peer", "pkg/protocol/mapconfig.go", "{c.InSync, c.Members}", "{c.InSync}"),
		mutant.One("a restarted node needs the configuration of each map", "monitor/failover/internal/rebuild/rebuild.go",
			"r.Version == 0 && r.Position.Seq > 0", "false"),
		mutant.One("a rebuild skips generations", "monitor/failover/internal/rebuild/rebuild.go", "command.GenerationFloor += GenerationBump", "_ = command"),
		mutant.One("a primary with an unknown generation cannot change the in-sync set", "pkg/protocol/registry/insync.go",
			"case !r.Generations.Contains(c.Generation):", "case false:"),
		mutant.One("a node retains an unknown generation", "pkg/protocol/registry/generation.go", " && g.Contains(stored) {", " {"),
		mutant.One("each monitor start has its own generation ID", "monitor/failover/housekeeping.go", "m.reg.Generations.Latest().ID != m.cfg.Generation ||", ""),
		mutant.One("a rejected node's generation counts", "monitor/failover/facts.go", "if f.hasUnknownGeneration(report) &&", "if false &&"),
		mutant.One("a rebuilt node's last report counts as contact", "monitor/failover/node.go", "else if !w.matches(last.Report) {", "else {"),
	}
}

func TestRebuildMutants(t *testing.T) {
	mutanttest.Run(t, rebuildMutants(), mutant.Trial{
		Package: corePackages, Tests: "Rebuil[dt]|^TestRejected_|^TestBootstrap_Deferred|StaleRegistry|Generation|Lost|Foreign",
	}, nil)
}
