// Package api tests what clients see: the HTTP API, the Go library, retries, maps, leases, locks and expiring keys.
package api

import (
	"testing"

	"understudy.example/deploy/test/integration/framework"
)

func TestMain(m *testing.M) { framework.Main(m) }
