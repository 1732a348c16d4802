package replication

import (
	"math"
	"testing"
)

func TestAReplicaTakesNoImpossibleRecord(t *testing.T) {
	s := replicaOf(t, of("B", 1), Saved{Accepted: 3})
	s.takes(rec(5, 3, of("A", 1), "A", "B"))
	s.ignores(rec(math.MaxUint64, 4, of("B", 1), "A", "B"))
	s.ignores(rec(6, math.MaxUint64, of("B", 1), "A", "B"))
	s.takes(rec(6, 4, of("A", 2), "A", "B")) // the map can still change
}
