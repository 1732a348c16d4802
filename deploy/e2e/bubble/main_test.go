package bubble

import (
	"runtime/debug"
	"testing"
)

func TestMain(m *testing.M) {
	debug.SetGCPercent(400) // the daemons make much garbage and keep little: this saves a sixth of the time
	m.Run()
}
