package daemon

import (
	"testing"

	"understudy.example/pkg/testkit/testenv"
)

func TestMain(m *testing.M) {
	testenv.Reset("UNDERSTUDY_TEST_LOG")
	m.Run()
}
