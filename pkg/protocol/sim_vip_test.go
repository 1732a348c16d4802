package protocol_test

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/testsize"
)

// TestSimulation_VIPHandover adds link failures of a virtual IP to the other faults. No run outlasts the ten-minute
// cooldown, so the checker treats a second handover as a violation.
func TestSimulation_VIPHandover(t *testing.T) {
	testsize.FullOnly(t)
	handovers := 0
	for seed := range uint64(8) {
		w := newSimulation(seed, false, nil)
		rng := rand.New(rand.NewPCG(seed, 40))
		w.planCables(rng)
		w.run()
		handovers += w.unplugPrimary(rng)
		require.Empty(t, w.check.violation, "seed %d", seed)
	}
	require.Positive(t, handovers, "insufficient coverage")
}

func (w *simulation) plug(n *node, in bool) {
	v := protocol.VIP{Address: "10.0.0.100", Usable: in}
	if !in {
		v.Fault = "no carrier"
	}
	w.vips[n.name] = v
}

// planCables takes links down and up at random until faults are disabled.
func (w *simulation) planCables(rng *rand.Rand) {
	w.vips = map[string]protocol.VIP{}
	w.every(time.Second, func() bool {
		for _, n := range w.nodes {
			if _, known := w.vips[n.name]; w.faultFree || !known || rng.IntN(4) == 0 {
				w.plug(n, w.faultFree || rng.IntN(2) == 0)
			}
		}
		return !w.faultFree
	})
}

// unplugPrimary takes down the links of the primary and some other nodes in a healthy cluster. A standby whose link is
// up must take over exactly once. It returns the number of handovers.
func (w *simulation) unplugPrimary(rng *rand.Rand) int {
	w.runUntil(w.now.Add(time.Second))
	if w.check.violation != "" || w.healthProblem() != "" {
		return 0
	}
	before := w.reg.Maps[0]
	for _, n := range w.nodes {
		w.plug(n, !n.is(before.Primary.UUID) && rng.IntN(4) > 0)
	}
	canHold := func(u protocol.UUID) bool { return w.vips[w.reg.NameOf(u)].Usable }
	better := before.Relieved.IsZero() && slices.ContainsFunc(before.InSync, canHold)
	w.runUntil(w.now.Add(7 * time.Second)) // A late restore raises the epoch, which restarts the 3s delay.
	after := w.reg.Maps[0]
	if canHold(after.Primary.UUID) != better || (!better && after.Primary != before.Primary) {
		w.check.fail(w, "a standby can hold the VIP: %v, but: %+v", better, w.monitor.core.Prediction(0, w.now))
	}
	if !better {
		return 0
	}
	for _, n := range w.nodes {
		w.plug(n, !n.is(after.Primary.UUID))
	}
	w.runUntil(w.now.Add(4 * time.Second))
	if w.reg.Maps[0].Primary != after.Primary {
		w.check.fail(w, "the map failed back after the link fault moved")
	}
	return 1
}
