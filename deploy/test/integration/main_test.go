package integration

import (
	"flag"
	"os"
	"runtime"
	"runtime/debug"
	"strconv"
	"testing"

	"understudy.example/pkg/testkit/skew"
	"understudy.example/pkg/testkit/testsize"
)

const (
	// memoryLimit makes the collector work harder while the largest clusters run.
	memoryLimit = 1 << 30
	// maxParallel keeps the live heap below memoryLimit on a host with many cores.
	maxParallel = 4
)

func TestMain(m *testing.M) {
	debug.SetGCPercent(400) // the daemons allocate heavily but retain little; saves a sixth of the run time
	debug.SetMemoryLimit(memoryLimit)

	// This is only a default, because m.Run parses the command line.
	if err := flag.Set("test.parallel", strconv.Itoa(min(runtime.GOMAXPROCS(0), maxParallel))); err != nil {
		panic(err)
	}

	if !testsize.Full() && (os.Getenv(runsVariable) != "" || os.Getenv(fromVariable) != "") {
		_ = os.Setenv(testsize.Variable, "1") // fails only for an invalid name
	}
	m.Run()
}

// skipInShortSuite is like [testsize.FullOnly], except that the test also runs in the search for rare orders of
// messages, which repeats the short suite with other seeds.
func skipInShortSuite(t *testing.T) {
	t.Helper()
	if os.Getenv(skew.Variable) == "" {
		testsize.FullOnly(t)
	}
}
