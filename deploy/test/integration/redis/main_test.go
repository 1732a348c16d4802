// Package redis tests the local proxy and its Redis clients, including read leases, through faults.
package redis

import (
	"testing"

	"understudy.example/deploy/test/integration/framework"
)

func TestMain(m *testing.M) { framework.Main(m) }
