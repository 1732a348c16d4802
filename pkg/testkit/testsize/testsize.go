// Package testsize selects between the short and the full test suite.
//
// The short suite is the default. The full suite, which .ci/run uses, runs every test at full load. It also needs
// the build tag "full", which keeps the short suite from compiling large libraries for tests that it would skip.
//
// The package is for tests. It may import the rest of pkg, except the library.
package testsize

import (
	"os"
	"runtime/debug"
	"testing"
)

// Variable is the environment variable that selects the full suite when nonempty.
const Variable = "UNDERSTUDY_ALL"

// Full reports whether the full suite is selected. Call it from a test rather than TestMain, or go test will not record
// the dependency on the variable and may reuse a cached result from the other suite.
func Full() bool { return os.Getenv(Variable) != "" }

// Choose returns the value for the selected suite.
func Choose[T any](short, full T) T {
	if Full() {
		return full
	}
	return short
}

// FullOnly skips the test unless the full suite is selected.
func FullOnly(t testing.TB) {
	t.Helper()
	if !Full() {
		t.Skipf("set %s=1 to run this test", Variable)
	}
}

// RequireBuildTag fails the test in the full suite. A package calls it from a file that is built only without the tag
// "full", so that the full suite never silently omits the tests that need that tag.
func RequireBuildTag(t testing.TB) {
	t.Helper()
	FullOnly(t)
	t.Fatal("this package has tests that were not compiled: add -tags full to the go test command")
}

// RelaxGC makes the short suite collect garbage less often, which saves about a fifth of the time of a package that
// allocates heavily but retains little. The heap can grow to five times its live size, so the full suite is left alone.
// Call it from TestMain. Unlike [Full], it is safe there, because it changes no test's result.
func RelaxGC() {
	if !Full() {
		debug.SetGCPercent(400)
	}
}
