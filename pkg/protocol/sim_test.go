package protocol_test

import (
	"math/rand/v2"
	"os"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/testkit/testsize"
)

// The duration of the simulation, and the environment variables that make it longer or
// repeat one seed.
const (
	simSeeds   = 44               // at the full size; they are the same in every run
	simShort   = 12               // how many of them the short size takes
	simJudged  = 600              // in fewer clusters, rare events may be missing by chance
	simTrouble = 12 * time.Second // with faults, in virtual time
	simHealing = 40 * time.Second // until everything must work again

	envSeeds = "UNDERSTUDY_SIM_SEEDS" // how many more seeds to take from the clock
	envSeed  = "UNDERSTUDY_SIM_SEED"  // the one seed to run
	envSkip  = "UNDERSTUDY_SIM_SKIP"  // numbers of faults to leave out of it
)

// TestSimulation simulates whole clusters with random faults, and checks the invariants
// of DESIGN.md after every step. For a violation it prints the seed and the last steps.
func TestSimulation(t *testing.T) {
	seeds := make([]uint64, 0, simSeeds+1)
	fresh := 0
	if n, err := strconv.Atoi(os.Getenv(envSeeds)); err == nil {
		fresh = n
	}
	if one, err := strconv.ParseUint(os.Getenv(envSeed), 10, 64); err == nil {
		seeds, fresh = append(seeds, one), 0
	} else {
		for s := range testsize.Choose[uint64](simShort, simSeeds) {
			seeds = append(seeds, s)
		}
	}
	skipped := parseNumbers(os.Getenv(envSkip))
	base := uint64(time.Now().UnixNano())
	for i := range uint64(fresh) {
		seeds = append(seeds, base+i)
	}
	if fresh > 0 {
		t.Logf("fresh seeds from %d", base)
	}
	var total checker
	steps := 0
	for i, seed := range seeds {
		w := simulate(seed, false, skipped)
		if w.check.broken != "" {
			t.Fatal(finding(w, seed, i+1, steps+w.steps))
		}
		steps += w.steps
		total.acks += w.check.acks
		total.failovers += w.check.failovers
		total.switchovers += w.check.switchovers
		total.handOffs += w.check.handOffs
		total.replacements += w.check.replacements
		total.adoptions += w.check.adoptions
		total.reliefs += w.check.reliefs
		total.restores += w.check.restores
		total.serves += w.check.serves
		total.reads += w.check.reads
		total.requests.repeats += w.check.requests.repeats
		total.clients.undecided += w.check.clients.undecided
	}
	t.Logf("%d seeds, %d writes acknowledged, %d reads answered, %d changes of the primary, %d of them switchovers, %d hand-offs, %d replacements, %d adoptions, %d reliefs, %d restores, %d requests answered again, %d steps, %d histories not judged", len(seeds), total.acks, total.reads, total.failovers, total.switchovers, total.handOffs, total.replacements, total.adoptions, total.reliefs, total.restores, total.requests.repeats, steps, total.clients.undecided)
	if len(seeds) >= simJudged {
		require.Greater(t, total.acks, 20*len(seeds), "the worlds are too broken to show anything")
		require.Greater(t, total.reads, 20*len(seeds), "the worlds are too broken to show anything")
		require.Greater(t, total.failovers, len(seeds), "the worlds are too tame to show anything")
		require.Greater(t, total.switchovers, len(seeds)/5, "the worlds are too tame to show anything")
		require.Greater(t, total.handOffs, len(seeds)/4, "the worlds are too tame to show anything")
		require.Greater(t, total.requests.repeats, len(seeds), "the worlds are too tame to show anything")
		require.Greater(t, total.replacements, len(seeds)/4, "the worlds are too tame to show anything")
		require.Greater(t, total.adoptions, len(seeds)/20, "the worlds are too tame to show anything")
		require.Greater(t, total.restores, len(seeds)/4, "the worlds are too tame to show anything")
		require.Greater(t, total.reliefs, len(seeds)/40, "the worlds are too tame to show anything")
	}
}

// simulate runs one simulated cluster and returns its final state.
func simulate(seed uint64, tracing bool, skip []int) *world {
	w := newWorld(seed, tracing, skip)
	w.play()
	return w
}

// newWorld returns a cluster before its first event.
func newWorld(seed uint64, tracing bool, skip []int) *world {
	w := &world{
		rng: rand.New(rand.NewPCG(seed, 1)), now: time.Unix(1_000_000, 0),
		cuts: map[[2]string]time.Time{}, adding: map[protocol.UUID]protocol.Version{}, check: newChecker(), seed: seed, tracing: tracing, skip: skip,
	}
	w.start = w.now
	return w
}

// play starts the cluster, causes faults, and lets it recover.
func (w *world) play() {
	size := 2 + w.rng.IntN(3)
	s := protocol.DefaultSettings()
	s.WantCopies = 2 + w.rng.IntN(min(2, size-1))
	s.ReplaceAfter = protocol.Duration(time.Second + w.upTo(2*time.Second))
	w.reg, _ = w.reg.Apply(registry.Command{Found: &registry.Found{Cluster: "c", Settings: s}})
	w.faults = w.drawFaults()
	w.startMonitors()
	for i := range size {
		n := newNode(string(rune('a' + i)))
		w.nodes = append(w.nodes, n)
		w.after(w.upTo(500*time.Millisecond), func() { w.startProcess(n) })
	}
	w.every(300*time.Millisecond, func() bool {
		w.confirmMoves()
		w.startAgain()
		return true
	})
	w.startHop(w.seed)
	w.planRegistryLoss()
	w.planAilments()
	w.planRestores()
	w.after(time.Second, w.harm)
	w.runUntil(w.start.Add(simTrouble))
	if w.check.broken != "" {
		return
	}
	w.heal()
	w.recover()
	w.ail()
	w.judge()
}

// recover waits until the cluster is whole again. Without faults, nothing may stay
// blocked.
func (w *world) recover() {
	end := w.now.Add(simHealing)
	for w.now.Before(end) && w.check.broken == "" {
		w.runUntil(w.now.Add(200 * time.Millisecond))
		if w.isLost() || w.whole() == "" {
			return
		}
	}
	if w.check.broken == "" && !w.unadopted() { // otherwise an operator must force it
		w.check.fail(w, "not whole again after %s: %s", simHealing, w.whole())
	}
}

// isLost reports whether every directory of the in-sync set is lost. Then no failover
// may ever happen.
func (w *world) isLost() bool {
	rec := w.reg.Maps[0]
	for _, n := range w.machines() {
		if n.dir != nil && !n.dir.older && rec.IsInSync(n.dir.uuid) {
			return false
		}
	}
	return rec.Epoch > 0
}

// whole describes what is missing until the cluster is whole, or returns "".
func (w *world) whole() string {
	rec := w.reg.Maps[0]
	primary := w.running(rec.Primary.UUID)
	switch {
	case rec.Epoch == 0:
		return "there is no primary"
	case primary == nil || primary.me != rec.Primary:
		return "the primary of the record is gone"
	case !primary.core.Serving():
		return "the primary does not serve"
	case len(rec.Members) < w.reg.Settings.WantCopies:
		return "there are too few members"
	case len(rec.Members) > w.reg.Settings.WantCopies:
		return "there are too many members"
	case w.monitor.core.Prospect(0, w.now).Planned != "":
		return "a planned change is left: " + w.monitor.core.Prospect(0, w.now).Planned
	case primary.core.Primary().Sealed():
		return "the primary is sealed"
	}
	for _, u := range rec.Members {
		p := w.running(u)
		switch {
		case p == nil:
			return string(u) + " does not run"
		case p.stopping:
			return string(u) + " is stopping"
		case !rec.IsInSync(u):
			return string(u) + " is not in sync"
		case p != primary && p.core.State() != protocol.StateStandby:
			return string(u) + " is " + string(p.core.State())
		case p.core.Commit()+100 < primary.core.Commit():
			return string(u) + " does not follow"
		}
	}
	return ""
}
