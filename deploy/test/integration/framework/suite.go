package framework

import (
	"flag"
	"os"
	"runtime"
	"runtime/debug"
	"strconv"
	"testing"
	"time"

	"understudy.example/pkg/testkit/skew"
	"understudy.example/pkg/testkit/testsize"
)

// shortSizeFactor is the factor by which the short suite reduces request rates and the cases of large tables. Idle
// clusters are cheap, so requests dominate a test's cost.
const shortSizeFactor = 4

// ScaledInterval returns the interval between a load's requests, given the interval in the full suite.
func ScaledInterval(t testing.TB, full time.Duration) time.Duration {
	return testsize.Choose(t, shortSizeFactor*full, full)
}

// ScaledCount returns the number of requests of a paced load, given the number in the full suite.
func ScaledCount(t testing.TB, full int) int { return testsize.Choose(t, full/shortSizeFactor, full) }

// SampledRunner returns a substitute for t.Run that samples large tables. The short suite runs one case in each group of
// four, rotating its position so that tables built from nested loops do not always select the same inner value.
func SampledRunner(t *testing.T) func(name string, test func(*testing.T)) {
	count := 0
	return func(name string, test func(*testing.T)) {
		selected := count%shortSizeFactor == (count/shortSizeFactor)%shortSizeFactor
		count++
		t.Run(name, func(t *testing.T) {
			if !selected {
				testsize.FullOnly(t)
			}
			test(t)
		})
	}
}

const (
	// memoryLimit makes the collector work harder while the largest clusters run.
	memoryLimit = 1 << 30
	// maxParallel keeps the live heap below memoryLimit on a host with many cores.
	maxParallel = 4
)

// Main runs a package's tests. Every package calls it from TestMain.
func Main(m *testing.M) {
	debug.SetGCPercent(400) // the daemons allocate heavily but retain little; saves a sixth of the run time
	debug.SetMemoryLimit(memoryLimit)

	// This is only a default, because m.Run parses the command line.
	if err := flag.Set("test.parallel", strconv.Itoa(min(runtime.GOMAXPROCS(0), maxParallel))); err != nil {
		panic(err)
	}

	if os.Getenv(RunsVariable) != "" || os.Getenv(fromVariable) != "" {
		_ = os.Setenv(testsize.Variable, "1") // fails only for an invalid name
	}
	m.Run()
}

// SkipInShortSuite is like [testsize.FullOnly], except that the test also runs in the search for rare orders of
// messages, which repeats the short suite with other seeds.
func SkipInShortSuite(t *testing.T) {
	t.Helper()
	if os.Getenv(skew.Variable) == "" {
		testsize.FullOnly(t)
	}
}

// UpdateReference is the -update flag of the tests that generate documentation.
var UpdateReference = flag.Bool("update", false, "rewrite docs/reference/metrics.md and the tables in docs/http-api.md")
