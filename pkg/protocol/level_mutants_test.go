package protocol_test

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// levelMutants lists the rules for feature levels.
func levelMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("all nodes know the level", "registry/level.go", "known = min(known, n.Program.Level)", "_ = n"),
		mutant.One("the level never falls", "registry/level.go", "max(r.Level, known)", "known"),
		mutant.One("an older program is refused", "level.go", "p.Level >= cluster", "true"),
	}
}

// TestLevelMutants requires that the tests of feature levels find every mutant.
func TestLevelMutants(t *testing.T) {
	mutanttest.Run(t, levelMutants(), mutant.Trial{Package: "./registry", Tests: "Level"}, nil)
}
