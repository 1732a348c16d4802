package redis

import (
	"context"
	"os"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/pkg/testkit/mutant"
)

// path is where a cluster runs Redis writes.
type path string

const (
	inProxy   path = "proxy"
	inPrimary path = "primary" // as far as it accepts them
	mixed     path = "mixed"   // the primary rejects half of the requests at random
)

var paths = []path{inProxy, inPrimary, mixed}

// The series of a proxy's offers that show its path.
const (
	ranOffers         = `understudy_proxy_redis_offers_total{reason="complete",verdict="ran"}`
	rejectedOffers    = `understudy_proxy_redis_offers_total{reason="rejected",verdict="declined"}`
	unavailableOffers = `understudy_proxy_redis_offers_total{reason="unavailable",verdict="declined"}`
)

const evaluatorDir = "../../../appnode/evaluator/"

// testNode is a node with behavior that must not be shipped. All clusters share one build, so the name of the binary selects
// the variants "tiny" and "mixed". Any command on the key "overflow" or "loop" has that bug, but only in the primary.
var testNode = mutant.Mutant{Rule: "test node", Edits: []mutant.Edit{
	{File: evaluatorDir + "evaluator.go", Old: "import (", New: `import ("math/rand/v2"; "os"; "path/filepath"; "strings")
		import (`},
	{File: evaluatorDir + "evaluator.go", Old: "func NewNode(o Options) *Node {", New: `
		func isVariant(name string) bool { return strings.Contains(filepath.Base(os.Args[0]), name) }
		func NewNode(o Options) *Node {
			debug.SetMaxStack(64 << 20) // An overflow would otherwise take over a gigabyte.
			if isVariant("tiny") { o.Geometry = collection.TinyGeometry }`},
	{File: evaluatorDir + "evaluator.go", Old: "c.latest = newRun(", New: `
		if isVariant("mixed") && rand.IntN(2) == 0 { return c.Reject() }
		c.latest = newRun(`},
	{File: evaluatorDir + "runaway.go", Old: "maxCPUTime = 5 * time.Second", New: "maxCPUTime = time.Second"},
	{File: evaluatorDir + "source.go", Old: "func (x *execution) load(key string) {", New: `
		func (x *execution) load(key string) {
			if key == "overflow" { x.load(key) }
			for key == "loop" {}`},
}}

// testNodeDir holds the binaries of testNode. TestMain creates it.
var testNodeDir string

var buildTestNode = sync.OnceValues(func() (string, error) {
	return testNode.Build(context.Background(), testNodeDir, "understudy.example/appnode")
})

// testNodeBinary returns the path of a testNode with the given variants.
func testNodeBinary(t testing.TB, variants ...string) string {
	binary, err := buildTestNode()
	require.NoError(t, err)

	name := strings.Join(append([]string{binary}, variants...), "-")
	if err := os.Link(binary, name); !os.IsExist(err) {
		require.NoError(t, err)
	}
	return name
}

// This fails in the short suite if the evaluator has changed under the edits.
func TestTestNode_MatchesSource(t *testing.T) { require.NoError(t, testNode.Check()) }

// onEachPath runs test as parallel subtests.
func onEachPath(t *testing.T, test func(*testing.T, path)) {
	for _, p := range paths {
		t.Run(string(p), func(t *testing.T) {
			t.Parallel()
			test(t, p)
		})
	}
}

// share returns how many of total repetitions belong to p. The shares differ by at most one.
func (p path) share(total int) int { return (total + len(paths) - 1 - p.index()) / len(paths) }

func (p path) index() int { return slices.Index(paths, p) }

// newRound returns a round whose random numbers differ from those of the other paths.
func (p path) newRound(t *testing.T, s servers) *round {
	return &round{t: t, servers: s, generator: newGenerator(chosenSeed(t), uint64(p.index()))}
}

// startPair is like the function of that name. It runs the shipped node unless it needs a variant.
func (p path) startPair(t *testing.T, variants ...string) *cluster.Cluster {
	t.Helper()
	if p == mixed {
		variants = append(variants, "mixed")
	}

	c := startWith(t, func(o *cluster.Options) {
		if p != inProxy && len(variants) > 0 {
			o.Binaries.Appnode = testNodeBinary(t, variants...)
		}
	})
	if p == inProxy { // A node learns this no later than it learns of the new map.
		binaries, _ := buildOnce() // startWith has checked the error.
		output, err := exec.CommandContext(patientContext(t), binaries.Client, "config", "set", "offers-disabled=true",
			"--monitor", strings.TrimPrefix(c.MonitorURL(), "http://"), "--secret-file=").CombinedOutput()
		require.NoError(t, err, "%s", output)
	}
	require.NoError(t, c.CreateMap(patientContext(t), "shop"))
	return c
}

// require waits until a proxy uses the path. It fails the test unless the commands that follow use it too.
func (p path) require(t *testing.T, proxy string) {
	awaited := ranOffers
	if p == inProxy {
		awaited = unavailableOffers
	}
	awaitOffer(t, proxy, awaited)

	ranBefore, rejectedBefore := metric(t, proxy, ranOffers), metric(t, proxy, rejectedOffers)
	t.Cleanup(func() {
		ran, rejected := metric(t, proxy, ranOffers), metric(t, proxy, rejectedOffers)
		t.Logf("the primary ran %.0f offers, and rejected %.0f", ran-ranBefore, rejected-rejectedBefore)
		switch {
		case t.Failed() || t.Skipped():
		case p == inProxy:
			require.Zero(t, ran, "offers are disabled")
		case p == mixed && ran+rejected < ranBefore+rejectedBefore+32: // So few can all take one path by chance.
			require.Greater(t, ran+rejected, ranBefore+rejectedBefore, "the primary got no offer")
		case p == mixed:
			require.Greater(t, rejected, rejectedBefore, "the primary rejected no offer")
			fallthrough
		default:
			require.Greater(t, ran, ranBefore, "the primary ran no offer")
		}
	})
}

// awaitOffer repeats a command that changes nothing, until a series of the proxy's offers rises.
func awaitOffer(t testing.TB, proxy, series string) {
	c, ctx := dial(t, proxy), patientContext(t)
	for before := metric(t, proxy, series); metric(t, proxy, series) == before; time.Sleep(10 * time.Millisecond) {
		require.NoError(t, ctx.Err(), "%s does not rise", series)
		_, err := c.call("LPOP", "missing")
		require.NoError(t, err)
	}
}

// metric reads a series from a proxy. It also works during the test's cleanup.
func metric(t testing.TB, proxy, series string) float64 {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(t.Context()), patience)
	defer cancel()

	value, err := cluster.Proxy{Address: proxy}.Metric(ctx, series)
	require.NoError(t, err)
	return value
}
