// Package operations tests an operator's procedures: setup, upgrades, backups, disaster recovery and security.
package operations

import (
	"testing"

	"understudy.example/deploy/test/integration/framework"
)

func TestMain(m *testing.M) { framework.Main(m) }
