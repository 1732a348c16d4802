package mutants

import (
	"fmt"
	"os"
	"testing"
)

const (
	simulationPackage = "./deploy/test/simulation"
	// corePackages are the state machines, and the simulation that runs them together.
	corePackages = "./pkg/protocol/... ./monitor/detector ./monitor/failover/... ./monitor/witness ./appnode/replication " + simulationPackage
)

// TestMain changes to the repository's root, to which the mutants' paths are relative.
func TestMain(m *testing.M) {
	if err := os.Chdir("../../.."); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	os.Exit(m.Run())
}
