package integration

import (
	"os"
	"runtime/debug"
	"testing"

	"understudy.example/pkg/testkit/testsize"
)

func TestMain(m *testing.M) {
	debug.SetGCPercent(400) // the daemons allocate heavily but retain little; saves a sixth of the run time
	if os.Getenv(runsVariable) != "" || os.Getenv(fromVariable) != "" {
		_ = os.Setenv(testsize.Variable, "1") // fails only for an invalid name
	}
	m.Run()
}
