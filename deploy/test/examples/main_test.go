package examples

import (
	"testing"

	"understudy.example/pkg/testkit/testenv"
)

func TestMain(m *testing.M) {
	testenv.Reset()
	m.Run()
}
