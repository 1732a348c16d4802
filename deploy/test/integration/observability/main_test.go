// Package observability tests the status, its failover predictions, alerts, logs, metrics and the web UI.
package observability

import (
	"testing"

	"understudy.example/deploy/test/integration/framework"
)

func TestMain(m *testing.M) { framework.Main(m) }
