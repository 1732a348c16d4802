// Package failover tests crashes, network partitions and disk faults of nodes, monitors and the witness. Start with
// failover_test.go and network_partition_test.go.
package failover

import (
	"testing"

	"understudy.example/deploy/test/integration/framework"
)

func TestMain(m *testing.M) { framework.Main(m) }
