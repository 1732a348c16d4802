package protocol_test

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// staleRegistryMutants returns the mutants for the registry's stale marker.
func staleRegistryMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("a flagged registry promotes nothing", "failover/facts.go", "return errStaleRegistry", "return nil"),
		mutant.One("a flagged registry rejects in-sync changes", "failover/removal.go", `if m.staleMarker != "" {`, "if false {"),
		mutant.One("every leader preserves the stale marker", "failover/stale_registry.go", "return m.staleMarker", `return m.cfg.Generation + "x"`),
		mutant.One("a lagging leader does not set the flag", "failover/stale_registry.go", "return e.Map == f.id && e.Detail == detail", "return true"),
		mutant.One("a foreign generation does not set the flag", "failover/facts.go", "report.Cluster == f.m.reg.Cluster && !", "!"),
		mutant.One("a rebuild clears the flag", "registry/generation.go", "until > g.AcceptedUpTo", "until > 0"),
		mutant.One("the flag permits a rebuild", "failover/internal/rebuild/rebuild.go", `if p.reg.Generations.StaleMarker() != "" {`, "if false {"),
		mutant.One("the flag invalidates a node's peer list", "failover/internal/rebuild/rebuild.go", ` && p.reg.Generations.StaleMarker() == ""`, ""),
	}
}

func TestStaleRegistryMutants(t *testing.T) {
	mutanttest.Run(t, staleRegistryMutants(), mutant.Trial{Package: "./failover", Tests: "StaleRegistry"}, nil)
}
