package kubernetes

import (
	"testing"

	"understudy.example/pkg/testkit/testenv"
)

func TestMain(m *testing.M) {
	testenv.Reset("UNDERSTUDY_KUBERNETES")
	m.Run()
}
