package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// staleRegistryMutants returns the mutants for detecting and flagging a stale registry.
func staleRegistryMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("an unknown generation proves the registry stale", "monitor/failover/facts.go", " || f.hasUnknownGeneration(w.report)", ""),
		mutant.One("a flagged registry promotes nothing", "monitor/failover/facts.go", "return errStaleRegistry", "return nil"),
		mutant.One("a flagged registry rejects in-sync changes", "monitor/failover/removal.go", `if m.isStale() {`, "if false {"),
		mutant.One("a flagged registry starts no generation", "pkg/protocol/registry/generation.go", "if reg.Generations.IsStale() {", "if false {"),
		mutant.One("flagging evicts no generation", "pkg/protocol/registry/generation.go", " && !g.IsStale()", ""),
		mutant.One("a lagging leader does not set the flag", "monitor/failover/stale_registry.go", "return e.Kind ==", "return true || e.Kind =="),
		mutant.One("a foreign generation does not set the flag", "monitor/failover/facts.go", "report.Cluster == f.m.reg.Cluster && !", "!"),
		mutant.One("a rebuild clears the flag", "pkg/protocol/registry/rebuild.go",
			"Generations{AcceptedUpTo:", "Generations{StaleUntil: reg.Generations.StaleUntil << 20, AcceptedUpTo:"),
		mutant.One("the flag permits a rebuild", "monitor/failover/internal/rebuild/rebuild.go", `if p.reg.Generations.IsStale() {`, "if false {"),
		mutant.One("the flag invalidates a node's peer list", "monitor/failover/internal/rebuild/rebuild.go", ` && !p.reg.Generations.IsStale()`, ""),
	}
}

func TestStaleRegistryMutants(t *testing.T) {
	mutanttest.Run(t, staleRegistryMutants(), mutant.Trial{Package: "./monitor/failover", Tests: "StaleRegistry"}, nil)
}
