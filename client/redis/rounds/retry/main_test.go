package retry

import (
	"testing"

	"understudy.example/pkg/testkit/testsize"
)

func TestMain(m *testing.M) {
	testsize.RelaxGC()
	m.Run()
}
