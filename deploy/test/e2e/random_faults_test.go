package e2e

import (
	"context"
	"math/rand/v2"
	"os"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/internal/ledger"
	"understudy.example/pkg/testkit/testsize"
)

const (
	searchVariable = "UNDERSTUDY_SEARCH" // duration of the search, such as 10m
	seedVariable   = "UNDERSTUDY_SEED"   // reproduces a run's faults, but not its scheduling
)

// TestRandomKills_KeepConsistency kills and freezes processes at random under load. After each round, the cluster must
// become healthy, its replicas must match, and neither the ledger nor the observer may report a violation.
//
// By default it runs two rounds with a fixed seed. A search uses a random seed and adds a five-node cluster.
func TestRandomKills_KeepConsistency(t *testing.T) {
	testsize.FullOnly(t)
	t.Parallel()
	search, seed := searchSettings(t)
	// With spares, some processes stay down long enough to be replaced.
	t.Run("two nodes", func(t *testing.T) { killAtRandom(t, killPlan{2, 2, 800 * time.Millisecond}, search, seed) })
	t.Run("three nodes", func(t *testing.T) { killAtRandom(t, killPlan{3, 2, 3 * time.Second}, search, seed+1) })
	if search > 0 {
		t.Run("five nodes", func(t *testing.T) { killAtRandom(t, killPlan{5, 3, 3 * time.Second}, search, seed+2) })
	}
}

// searchSettings reads the environment, and logs the seed.
func searchSettings(t *testing.T) (search time.Duration, seed uint64) {
	t.Helper()
	var err error
	seed = 7
	if text := os.Getenv(searchVariable); text != "" {
		search, err = time.ParseDuration(text)
		require.NoError(t, err, searchVariable)
		seed = rand.Uint64()
	}
	if text := os.Getenv(seedVariable); text != "" {
		seed, err = strconv.ParseUint(text, 10, 64)
		require.NoError(t, err, seedVariable)
	}
	t.Logf("%s=%d repeats these faults", seedVariable, seed)
	return search, seed
}

// killPlan specifies the cluster size and the maximum downtime of a process.
type killPlan struct {
	nodes, replicas int
	maxDowntime     time.Duration
}

func killAtRandom(t *testing.T, plan killPlan, search time.Duration, seed uint64) {
	// The short expiry lets a freeze cause a failover. Frequent small snapshots let kills interrupt them too.
	f := startCluster(t, shortExpiry, withFlags([]string{"-replace-after", "1s"}, []string{"-snapshot-bytes", "1048576"}),
		func(_ *fixture, o *cluster.Options) { o.Nodes, o.ReplicationFactor = plan.nodes, plan.replicas })
	if plan.nodes > plan.replicas {
		f.observer.ExpectSpares()
	}
	// Larger values trigger snapshots sooner.
	f.ledger = ledger.New(ledger.Options{
		Target: f.MonitorURL(), Writers: 4, Prefix: "load/", Interval: 5 * time.Millisecond, Padding: 400, Dial: f.Dial,
	})
	rng := rand.New(rand.NewPCG(seed, 0))
	end := time.Now().Add(search)
	for round := 1; round <= 2 || time.Now().Before(end); round++ {
		f.startWriters()
		sleepUpTo(rng, 1200*time.Millisecond)
		f.injectFault(rng, plan.maxDowntime)
		for rng.IntN(4) == 0 {
			sleepUpTo(rng, 400*time.Millisecond) // Inject the next fault during recovery.
			f.injectFault(rng, plan.maxDowntime)
		}
		sleepUpTo(rng, 500*time.Millisecond)
		f.stopLoad()

		// Compare replicas only after all spare replacements have finished.
		ctx, cancel := context.WithTimeout(t.Context(), awaitTimeout)
		err := f.WaitHealthy(ctx)
		cancel()
		require.NoError(t, err)
		f.checkConsistency()
		counts := f.ledger.Counts()
		t.Logf("after round %d: %d writes acknowledged, %d requests checked, %d keys undecided, %d observations",
			round, counts.Acknowledged, counts.Checked, counts.Undecided, f.observer.Observations())
	}
}

// injectFault kills or freezes one or two processes and restores them in random order.
func (f *fixture) injectFault(rng *rand.Rand, downtime time.Duration) {
	f.t.Helper()
	victims := 1
	if rng.IntN(3) == 0 {
		victims = 2
	}
	all := f.Processes()
	var undo []func()
	for i, victim := range rng.Perm(len(all))[:victims] {
		if i > 0 && rng.IntN(2) == 0 {
			sleepUpTo(rng, 300*time.Millisecond) // Fail the second during the first one's failover.
		}
		name := all[victim].Name
		if rng.IntN(4) == 0 {
			f.t.Log("freeze", name)
			f.freeze(name)
			undo = append(undo, func() { f.unfreeze(name) })
		} else {
			f.t.Log("kill", name)
			f.kill(name)
			undo = append(undo, func() { f.start(name) })
		}
	}
	for _, i := range rng.Perm(len(undo)) {
		if rng.IntN(3) > 0 { // Otherwise restore it before anything expires.
			sleepUpTo(rng, downtime)
		}
		undo[i]()
	}
}

func sleepUpTo(rng *rand.Rand, longest time.Duration) {
	time.Sleep(time.Duration(rng.Int64N(int64(longest))))
}
