package mutants

import (
	"testing"

	"understudy.example/pkg/testkit/mutant"
)

// TestOverlapMutants follows the rules at the top of primary_overlap.go.
func TestOverlapMutants(t *testing.T) {
	const replica = "./appnode/internal/replica"
	caughtBy(t, replica, "TestOverlap_",
		mutant.One("a failed reservation rolls back", replica+"/primary_overlap.go", "e.rollBack()", ""),
		mutant.One("a rollback restores the leases", replica+"/primary_write.go", "e.changedLeases = changedLeases", "_ = changedLeases"),
		mutant.One("a quiesce waits for the open batch", replica+"/primary_write.go", "e.open == nil && e.tryQuiesce", "e.tryQuiesce"),
		mutant.One("a late expiry record is corrected", replica+"/primary_write.go", "e.mustAnnounce.Store(true)", ""),
		mutant.One("the open batch times out", replica+"/primary.go", "batches = append(batches, e.open)", ""))
}
