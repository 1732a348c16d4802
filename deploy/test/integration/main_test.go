package integration

import (
	"os"
	"runtime/debug"
	"testing"

	"understudy.example/pkg/testkit/testsize"
)

func TestMain(m *testing.M) {
	debug.SetGCPercent(400) // the daemons make much garbage and keep little: this saves a sixth of the time
	if os.Getenv(runsVariable) != "" || os.Getenv(fromVariable) != "" {
		_ = os.Setenv(testsize.Variable, "1") // only an invalid name fails
	}
	m.Run()
}
