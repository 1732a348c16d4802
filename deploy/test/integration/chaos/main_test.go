// Package chaos tests the guarantees under random faults. Start with chaos_test.go.
package chaos

import (
	"testing"

	"understudy.example/deploy/test/integration/framework"
)

func TestMain(m *testing.M) { framework.Main(m) }
