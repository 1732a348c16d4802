package protocol_test

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// levelMutants returns the mutants for feature levels.
func levelMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("all nodes know the level", "registry/level.go", "known = min(known, n.Program.FeatureLevel)", "_ = n"),
		mutant.One("the level never falls", "registry/level.go", "max(r.FeatureLevel, known)", "known"),
		mutant.One("an older program is refused", "level.go", "p.FeatureLevel >= cluster", "true"),
	}
}

func TestLevelMutants(t *testing.T) {
	mutanttest.Run(t, levelMutants(), mutant.Trial{Package: "./registry", Tests: "Level"}, nil)
}

// levelWaitMutants returns the mutants for the delay before the feature level is raised automatically.
func levelWaitMutants() []mutant.Mutant {
	const wait, stored = "failover/level.go", "registry/level.go"
	return []mutant.Mutant{
		mutant.One("the level waits", wait, "case l.waited >= m.cfg.LevelDelay:", "case l.waited >= 0:"),
		mutant.One("a jump of the clock does not count", wait, "min(max(gap, 0), suspensionTimeout)", "gap"),
		mutant.One("an older program ends the wait", wait, "l.waited = 0", ""),
		mutant.One("that is stored at once", wait, "return m.level.waited < m.reg.WaitedForLevel()", "return false"),
		mutant.One("a silent monitor halts the wait", wait, "case !l.allRespond:", ""),
		mutant.One("each level has its own wait", wait, " || l.at != reg.FeatureLevel", ""),
		mutant.One("a rebuilt cluster is not new", wait, " || l.rebuilt != reg.Rebuilt", ""),
		mutant.One("only a used level returns at once", wait, "min(next, m.UsedLevel())", "next"),
		mutant.One("no older node is adopted", "failover/internal/rebuild/rebuild.go", "used = max(used, n.Level)", "_ = n"),
		mutant.One("no older node joins a rebuilt cluster", "failover/node.go", "FeatureLevel: m.UsedLevel(), Liveness", "FeatureLevel: m.reg.FeatureLevel, Liveness"),
		mutant.One("an older leader ends the wait", stored, "uint64(entry.Epoch) <= before", "uint64(entry.Epoch) <= before*0"),
	}
}

func TestLevelWaitMutants(t *testing.T) {
	mutanttest.Run(t, levelWaitMutants(), mutant.Trial{Package: "./failover", Tests: "Level"}, nil)
}
