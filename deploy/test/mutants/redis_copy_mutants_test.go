package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
	"understudy.example/pkg/testkit/mutant/mutanttest"
)

// redisCopyMutants returns the mutants for copying consumer groups.
func redisCopyMutants() []mutant.Mutant {
	const file = "client/redis/migrate/consumer_groups.go"
	return []mutant.Mutant{
		mutant.One("the owner of a pending entry is verified", file, "e.id, e.consumer, deliveries}", "e.id, deliveries}"),
		mutant.One("all pages of pending entries are read", file, "count += maxWriteElements", "count += maxWriteElements + 1"),
	}
}

func TestRedisCopyMutants(t *testing.T) {
	mutanttest.Run(t, redisCopyMutants(), mutant.Trial{Package: "./client/redis/migrate", Tests: "^TestReadPending_"}, nil)
}
