// Package testsize selects one of the two sizes of the test suite.
//
// The short size is the default, and takes two minutes. The full size has all cases under the full load, and is
// what .ci/run tests.
package testsize

import (
	"os"
	"testing"
)

// Variable is the environment variable that selects the full size, if it is not empty.
const Variable = "UNDERSTUDY_ALL"

// Full reports whether the full size is selected. Call it from a test, and not from TestMain. Otherwise go test
// does not notice that the result depends on the variable, and may reuse a cached result of the other size.
func Full() bool { return os.Getenv(Variable) != "" }

// Choose returns the value for the selected size.
func Choose[T any](short, full T) T {
	if Full() {
		return full
	}
	return short
}

// FullOnly skips the test unless the full size is selected.
func FullOnly(t testing.TB) {
	t.Helper()
	if !Full() {
		t.Skipf("set %s=1 to run this test", Variable)
	}
}
