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
	"sync"
	"testing"
)

// Variable is the environment variable that selects the full suite when nonempty.
const Variable = "UNDERSTUDY_ALL"

// Attribute is the key of the attribute that marks a test whose course depends on the suite. After the short suite,
// deploy/test/once runs only the tests that have it, or were skipped.
const Attribute = "sized"

// marked has the names of the tests that have the attribute. Some ask for the size in a loop.
var marked sync.Map

// Full reports whether the full suite is selected. The result must affect only t and its subtests.
func Full(t testing.TB) bool {
	if _, isMarked := marked.LoadOrStore(t.Name(), true); !isMarked {
		t.Attr(Attribute, "true")
	}
	return os.Getenv(Variable) != ""
}

// Choose returns the value for the selected suite. The result must affect only t and its subtests.
func Choose[T any](t testing.TB, short, full T) T {
	if Full(t) {
		return full
	}
	return short
}

// FullOnly skips the test unless the full suite is selected.
func FullOnly(t testing.TB) {
	t.Helper()
	if !Full(t) {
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

// RelaxGC collects garbage less often, which saves about a fifth of the time of a package that allocates heavily but
// retains little. The heap can grow to five times its live size, but the collector works harder from 1 GiB on. Call it
// from TestMain.
func RelaxGC() {
	debug.SetGCPercent(400)
	debug.SetMemoryLimit(1 << 30)
}
