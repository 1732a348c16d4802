package protocol_test

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// staleRegistryMutants returns the mutants for the registry's stale flag.
func staleRegistryMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("a marked registry promotes nothing", "failover/facts.go", "return errStaleRegistry", "return nil"),
		mutant.One("a marked registry changes no in-sync set", "failover/removal.go", `if m.staleFlag != "" {`, "if false {"),
		mutant.One("each leader stamps with the mark", "failover/stale_registry.go", "return m.staleFlag", `return m.cfg.Generation + "x"`),
		mutant.One("a late leader sets no mark", "failover/stale_registry.go", "return e.Map == f.id && e.Detail == detail", "return true"),
		mutant.One("a foreign stamp sets no mark", "failover/facts.go", "report.Cluster == f.m.reg.Cluster && !", "!"),
		mutant.One("an adoption ends the mark", "registry/generation.go", "until > s.AcceptedUpTo", "until > 0"),
		mutant.One("the mark allows an adoption", "failover/internal/rebuild/rebuild.go", `if p.reg.Generations.StaleFlag() != "" {`, "if false {"),
		mutant.One("the mark counts against a node's knowledge", "failover/internal/rebuild/rebuild.go", ` && p.reg.Generations.StaleFlag() == ""`, ""),
	}
}

func TestStaleRegistryMutants(t *testing.T) {
	mutanttest.Run(t, staleRegistryMutants(), mutant.Trial{Package: "./failover", Tests: "StaleRegistry"}, nil)
}
