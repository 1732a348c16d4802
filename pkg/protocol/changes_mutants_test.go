package protocol_test

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// mirrorMutants returns the delta encoding mutants that the simulation must kill.
func mirrorMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("a delta applies only to its base list", "changes.go", "c.After != m.count", "false"),
		mutant.One("a report can change within a version", "changes.go", "r.Position == o.Position && ", ""),
	}
}

// changesMutants returns the delta encoding mutants that surface only with several maps, or with an element that
// reverts to an earlier value.
func changesMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("a delta is based on the previous list", "changes.go", "\tm.list = next\n", "\tif m.count == 0 {\n\t\tm.list = next\n\t}\n"),
		mutant.One("a delta includes trailing deletions", "changes.go", "c.Gone = append(c.Gone, P(&before[i]).id())", "_ = i"),
		mutant.One("a delta preserves map order", "changes.go", " || !isInOrder[T, P](list)", ""),
		mutant.One("a delta compares more than the version", "changes.go", "c.Primary == o.Primary && ", ""),
	}
}

// batchMutants returns the mutants for batched registry commands.
func batchMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("a rejected command leaves no trace in a batch", "registry/registry.go", "!copied || !c.rejectsBeforeWriting()", "!copied"),
		mutant.One("a rejection does not count as having copied", "registry/registry.go", "if rejections[i] == nil {", "if copied = true; rejections[i] == nil {"),
		mutant.One("a batch copies the history", "registry/registry.go", "slices.Clip(r.History)", "r.History"),
	}
}

func TestChangesMutants(t *testing.T) {
	mutanttest.Run(t, changesMutants(), mutant.Trial{Package: ".", Tests: "^TestMirror_"}, nil)
}

func TestBatchMutants(t *testing.T) {
	mutanttest.Run(t, batchMutants(), mutant.Trial{Package: "./registry", Tests: "^TestApplyAll_"}, nil)
}
