package container

import (
	"testing"

	"understudy.example/pkg/testkit/testenv"
)

func TestMain(m *testing.M) {
	testenv.Reset("UNDERSTUDY_CONTAINERS")
	m.Run()
}
