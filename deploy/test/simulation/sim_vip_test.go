package simulation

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
		sim := newSimulation(seed, false, nil)
		rng := rand.New(rand.NewPCG(seed, 40))
		sim.planLinkFaults(rng)
		sim.run()
		handovers += sim.unplugPrimary(rng)
		require.Empty(t, sim.check.violation, "seed %d", seed)
	}
	require.Positive(t, handovers, "insufficient coverage")
}

func (s *simulation) setLink(n *node, in bool) {
	v := protocol.VIP{Address: "10.0.0.100", Usable: in}
	if !in {
		v.Fault = "no carrier"
	}
	s.vips[n.name] = v
}

// planLinkFaults takes links down and up at random until faults are disabled.
func (s *simulation) planLinkFaults(rng *rand.Rand) {
	s.vips = map[string]protocol.VIP{}
	s.every(time.Second, func() bool {
		for _, n := range s.nodes {
			if _, known := s.vips[n.name]; s.faultFree || !known || rng.IntN(4) == 0 {
				s.setLink(n, s.faultFree || rng.IntN(2) == 0)
			}
		}
		return !s.faultFree
	})
}

// unplugPrimary takes down the links of the primary and some other nodes in a healthy cluster. A standby whose link is
// up must take over exactly once. It returns the number of handovers.
func (s *simulation) unplugPrimary(rng *rand.Rand) int {
	s.runUntil(s.now.Add(time.Second))
	if s.check.violation != "" || s.healthProblem() != "" {
		return 0
	}
	before := s.reg.Maps[0]
	for _, n := range s.nodes {
		s.setLink(n, !n.hasDirectory(before.Primary.UUID) && rng.IntN(4) > 0)
	}
	canHold := func(u protocol.UUID) bool { return s.vips[s.reg.NodeName(u)].Usable }
	wantFailover := before.DegradedFailoverAt.IsZero() && slices.ContainsFunc(before.InSync, canHold)
	s.runUntil(s.now.Add(7 * time.Second)) // A late restore raises the epoch, which restarts the 3s delay.
	after := s.reg.Maps[0]
	if canHold(after.Primary.UUID) != wantFailover || (!wantFailover && after.Primary != before.Primary) {
		s.check.fail(s, "a standby can hold the VIP: %v, but: %+v", wantFailover, s.monitor.core.Prediction(0, s.now))
	}
	if !wantFailover {
		return 0
	}
	for _, n := range s.nodes {
		s.setLink(n, !n.hasDirectory(after.Primary.UUID))
	}
	s.runUntil(s.now.Add(4 * time.Second))
	if s.reg.Maps[0].Primary != after.Primary {
		s.check.fail(s, "the map failed back after the link fault moved")
	}
	return 1
}
