package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// deltaSimulationMutants returns the delta encoding mutants that the simulation must kill.
func deltaSimulationMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("a delta applies only to its base list", "pkg/protocol/delta.go", "c.Seq != d.count", "false"),
		mutant.One("a report can change within a version", "pkg/protocol/delta.go", "r.Position == o.Position && ", ""),
	}
}

// deltaCodecMutants returns the delta encoding mutants that surface only with several maps, or with an element that
// reverts to an earlier value.
func deltaCodecMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("a delta is based on the previous list", "pkg/protocol/delta.go", "\td.list = next\n", "\tif d.count == 0 {\n\t\td.list = next\n\t}\n"),
		mutant.One("a delta includes trailing deletions", "pkg/protocol/delta.go", "c.Removed = append(c.Removed, P(&prev[i]).id())", "_ = i"),
		mutant.One("a delta preserves map order", "pkg/protocol/delta.go", " || !isSortedByID[T, P](list)", ""),
		mutant.One("a delta compares more than the version", "pkg/protocol/delta.go", "c.Primary == o.Primary && ", ""),
	}
}

// batchMutants returns the mutants for batched registry commands.
func batchMutants() []mutant.Mutant {
	return []mutant.Mutant{
		mutant.One("a rejected command leaves no trace in a batch", "pkg/protocol/registry/registry.go", "!copied || !c.rejectsBeforeWriting()", "!copied"),
		mutant.One("a rejection does not count as having copied", "pkg/protocol/registry/registry.go",
			"if rejections[i] == nil {", "if copied = true; rejections[i] == nil {"),
		mutant.One("a batch copies the history", "pkg/protocol/registry/registry.go", "slices.Clip(r.History)", "r.History"),
	}
}

func TestDeltaCodecMutants(t *testing.T) {
	mutanttest.Run(t, deltaCodecMutants(), mutant.Trial{Package: "./pkg/protocol", Tests: "^TestDeltaCodec_"}, nil)
}

func TestBatchMutants(t *testing.T) {
	mutanttest.Run(t, batchMutants(), mutant.Trial{Package: "./pkg/protocol/registry", Tests: "^TestApplyAll_"}, nil)
}
